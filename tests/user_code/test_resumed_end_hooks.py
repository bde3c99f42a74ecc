"""Hooks that end an epoch or a validation, in a fit that has resumed."""

import warnings

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import Callback, LambdaCallback, ModelCheckpoint
from ranks import run_ranks

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders


class Counting(LightningModule):
    def __init__(self):
        super().__init__()
        self.weight, self.count, self.factors = torch.nn.Parameter(torch.zeros(())), 0.0, {"loss": 1.0}

    def training_step(self, x, batch_idx):
        self.count += 1
        return self.count * self.factors["loss"] * (self.weight - x).square().mean()

    def validation_step(self, x, batch_idx):
        pass

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


def halve(trainer, module):
    module.count /= 2


def reset(trainer, module):
    module.count = 0.0


def weights(folder, hook, change, devices=1, steps=(2, 4)):
    """Of a fit with four steps per epoch, and of those that resume it."""
    found = []
    for path in (None, *(folder / f"step={step}.ckpt" for step in steps)):
        callbacks = [LambdaCallback(**{hook: change})]
        callbacks.append(ModelCheckpoint(folder, "{step}", every_n_train_steps=2, save_top_k=0 if path else -1))
        options = {"max_epochs": 3, "val_check_interval": 2, "enable_checkpointing": True, "num_sanity_val_steps": 0}
        data = ClientLoaders([torch.ones(1), torch.ones(4)], batch_size=1), torch.utils.data.DataLoader(torch.ones(2))
        trainer = silent_trainer(FedAvgStrategy(), devices=devices, callbacks=callbacks, **options)
        trainer.fit(module := Counting(), *data, ckpt_path=path)
        found.append(module.weight.item())
    return found


@pytest.mark.parametrize("hook", ["on_validation_start", "on_train_epoch_end"])
@pytest.mark.parametrize("change", [halve, reset])
def test_a_hook_before_the_first_step_sees_and_changes_the_clients_values(hook, change, tmp_path):
    whole, *resumed = weights(tmp_path, hook, change)
    assert resumed == [whole] * 2


@pytest.mark.integration
@pytest.mark.parametrize("hook", ["on_validation_start", "on_train_epoch_start"])
def test_it_sees_the_mean_over_all_ranks(hook, tmp_path):
    whole, *resumed = run_ranks(2, weights, tmp_path, hook, halve, 2)[0]
    assert resumed == [whole] * 2


def weights_of_cohorts(folder):
    def replace_loss(trainer, module):
        module.loss = torch.nn.CrossEntropyLoss(module.loss.weight + 1)

    found = []
    for path in (None, folder / "epoch=3.ckpt"):
        module, saving = Counting(), ModelCheckpoint(folder, "{epoch}", save_top_k=0 if path else -1)
        module.loss = torch.nn.CrossEntropyLoss(torch.ones(2))
        options = {"callbacks": [LambdaCallback(on_train_epoch_end=replace_loss), saving], "enable_checkpointing": True}
        strategy = FedAvgStrategy(num_clients=5, cohort_size=2, seed=0)
        trainer = silent_trainer(strategy, devices=2, max_epochs=8, **options)
        trainer.fit(module, torch.utils.data.DataLoader(torch.arange(10.0)), ckpt_path=path)
        found.append(module.weight.item())
    return found


@pytest.mark.integration
def test_clients_that_have_moved_between_ranks_resume_with_their_values(tmp_path):
    whole, resumed = run_ranks(2, weights_of_cohorts, tmp_path)[0]
    assert resumed == whole


def anneal(trainer, module):
    module.factors["loss"] /= 2


def schedule(trainer, module, *_):
    module.factors["loss"] = 0.5**trainer.current_epoch


@pytest.mark.parametrize(
    ("hook", "change", "is_lost"),
    [
        ("on_train_epoch_end", anneal, True),
        ("on_validation_epoch_end", anneal, True),
        ("on_train_epoch_start", schedule, False),
        ("on_train_epoch_end", halve, False),
    ],
)
def test_a_number_that_no_checkpoint_holds_gets_a_warning(hook, change, is_lost, tmp_path):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        whole, *resumed = weights(tmp_path, hook, change, steps=[6, 8])
    assert [weight != whole for weight in resumed] == [is_lost] * 2
    assert sum("starts from its initial value" in str(each.message) for each in caught) == 2 * is_lost


class Settings:
    def __init__(self, value):
        self.value = value


class Stateless(Settings, Callback):
    pass


class Data(Settings, torch.utils.data.Dataset):
    def __len__(self):
        return 4

    def __getitem__(self, index):
        return torch.ones(())


@pytest.mark.parametrize("is_set_again", [False, True])
@pytest.mark.parametrize(("old", "new"), [(9.0, 0.5), (False, True), ("early", "late"), (None, 0.5), ([8, 8], [9, 9])])
@pytest.mark.parametrize("owner", ["module", "helper", "dataset", "callback"])
def test_other_kinds_of_settings_get_it_too(owner, old, new, is_set_again, tmp_path, recwarn):
    for epochs, path in ((1, None), (2, tmp_path / "1.ckpt")):
        module, data, callback = Counting(), Data(old), Stateless(old)
        module.value, module.helper = old, Settings(old)
        target = {"module": module, "helper": module.helper, "dataset": data, "callback": callback}[owner]
        hooks = {"on_train_epoch_end": lambda *_, target=target: setattr(target, "value", new)}
        hooks |= {"on_train_epoch_start": hooks["on_train_epoch_end"]} if path and is_set_again else {}
        callbacks = [LambdaCallback(**hooks), callback]
        trainer = silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=epochs, callbacks=callbacks)
        trainer.fit(module, torch.utils.data.DataLoader(data), ckpt_path=path)
        trainer.save_checkpoint(tmp_path / f"{epochs}.ckpt")
    assert sum("value'], or a reload" in str(each.message) for each in recwarn) == (not is_set_again)


@pytest.mark.parametrize("epochs", [1, 2])
@pytest.mark.parametrize(
    ("update", "is_lost"),
    [
        (lambda factor, epoch: factor + 0.2, True),
        (lambda factor, epoch: factor / 2, True),
        (lambda factor, epoch: 0.5 if epoch == 0 else factor, True),
        (lambda factor, epoch: 0.5, False),
        (lambda factor, epoch: 1.2 + 0.2 * epoch, False),
        (lambda factor, epoch: [0.5, 1.0, 1.0, 0.5][epoch], False),
    ],
)
def test_a_number_that_start_hooks_update_gets_a_warning(update, is_lost, epochs, tmp_path, recwarn):
    def change(trainer, module):
        module.factors["loss"] = update(module.factors["loss"], trainer.current_epoch)

    def fit(max_epochs, path=None):
        options = {"max_epochs": max_epochs, "callbacks": [LambdaCallback(on_train_epoch_start=change)]}
        trainer = silent_trainer(FedAvgStrategy(), **options)
        trainer.fit(module := Counting(), ClientLoaders([torch.ones(1), torch.ones(4)], batch_size=1), ckpt_path=path)
        trainer.save_checkpoint(tmp_path / f"{max_epochs}.ckpt")
        return module.weight.item()

    fit(epochs)
    assert (fit(4) != fit(4, tmp_path / f"{epochs}.ckpt")) == is_lost
    assert any("starts from its initial value" in str(each.message) for each in recwarn) == is_lost


class Patience(Callback):
    def __init__(self):
        self.waited = 0

    def on_train_epoch_end(self, trainer, module):
        self.waited += 1


class SavedPatience(Patience):
    def state_dict(self):
        return {"waited": self.waited}

    def load_state_dict(self, state):
        self.waited = state["waited"]


@pytest.mark.parametrize("kind", [Patience, SavedPatience])
def test_a_callback_gets_it_only_if_it_does_not_save_its_state(kind, tmp_path, recwarn):
    for epochs, path in ((2, None), (3, tmp_path / "2.ckpt")):
        trainer = silent_trainer(FedAvgStrategy(), max_epochs=epochs, callbacks=[callback := kind()])
        trainer.fit(Counting(), ClientLoaders([torch.ones(1), torch.ones(4)], batch_size=1), ckpt_path=path)
        trainer.save_checkpoint(tmp_path / f"{epochs}.ckpt")
    has_warned = any("Patience.waited" in str(each.message) for each in recwarn)
    assert has_warned == (callback.waited != 3) == (kind is Patience)
