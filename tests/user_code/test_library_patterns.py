"""Patterns of research libraries, on one weight that moves halfway to its client's target in each step."""

from collections import UserDict, defaultdict
from copy import deepcopy
from types import SimpleNamespace

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import silent_trainer
from ranks import run_ranks
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import MeanMetric

from lightning_fed import FedAvgStrategy, ScaffoldStrategy
from lightning_fed.callbacks import IsolationCheck, SharpnessAware
from lightning_fed.data import FederatedDataset


class Halfway(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1, 1))

    def training_step(self, batch, batch_idx):
        return (self.weight - batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.25)


class Targets(list):
    stage = 0

    def double(self):
        self[:] = [2 * each for each in self]


def fitted(module, targets=None, options=(), **settings):
    """Two rounds of one step; the mean target is 4."""
    data = FederatedDataset(targets or [1.0, 2.0, 9.0], [[0], [1], [2]])
    strategy = FedAvgStrategy(optimizer_state="keep", **dict(options))
    silent_trainer(strategy, max_epochs=2, **settings).fit(module, DataLoader(data))
    return module


class Averaged(Halfway):
    def __init__(self, is_lazy):
        super().__init__()
        self.ema = None if is_lazy else SimpleNamespace(shadow=[torch.zeros(1, 1)], count=0)

    def on_train_batch_end(self, *_):
        self.ema = self.ema or SimpleNamespace(shadow=[torch.zeros(1, 1)], count=0)
        self.ema.shadow[0].lerp_(self.weight.detach(), 0.5)
        self.ema.count += 1


def final_average(is_lazy, devices=1):
    return fitted(Averaged(is_lazy), devices=devices).ema.shadow[0].item()


@pytest.mark.parametrize("is_lazy", [False, True])
def test_a_modules_moving_average_is_the_mean_over_clients(is_lazy):
    assert final_average(is_lazy) == 2 / 4 + 3 / 2  # of the global models 2 and 3


@pytest.mark.integration
def test_a_modules_moving_average_covers_all_ranks():
    assert run_ranks(2, final_average, False, 2) == [2, 2]


def test_hooks_reach_the_dataset_inside_a_partition():
    class Refreshes(Halfway):
        def on_train_epoch_end(self):
            self.trainer.train_dataloader.dataset.stage += 1
            self.trainer.train_dataloader.dataset.double()

    assert fitted(Refreshes(), targets := Targets([1.0, 2.0, 9.0])).weight.item() == (2 + 8) / 2
    assert targets.stage == 2


def test_a_template_on_the_meta_device_is_left_alone():
    module = Halfway()
    module.hparams["template"] = torch.nn.BatchNorm1d(2, device="meta")
    assert fitted(module).weight.item() == 3


def test_a_callback_that_steps_change_gets_a_warning():
    class Weighted(Halfway):
        def training_step(self, batch, batch_idx):
            self.weighting.total += float(batch)
            return super().training_step(batch, batch_idx) / self.weighting.total

    module = Weighted()
    module.weighting = type("Weighting", (pl.Callback,), {})()
    module.weighting.total = 0.0
    with pytest.warns(UserWarning, match=r"Weighted\.weighting\.total, which the clients of a process share"):
        fitted(module, callbacks=module.weighting)


def with_edit(hook, edit):
    methods = {
        "configure_optimizers": lambda self: torch.optim.SGD(self.parameters(), lr=0.25, momentum=0.5),
        hook: lambda self: edit(self.trainer.optimizers[0]),
    }
    return type("Edits", (Halfway,), methods)()


RESETS = {
    "clear": lambda optimizer: optimizer.state.clear(),
    "assign": lambda optimizer: setattr(optimizer, "state", defaultdict(dict)),
    "pop": lambda optimizer: [own.pop("momentum_buffer") for own in optimizer.state.values()],
    "zero": lambda optimizer: [own["momentum_buffer"].data.zero_() for own in optimizer.state.values()],
}


@pytest.mark.parametrize("hook", ["on_train_epoch_start", "on_train_epoch_end"])
@pytest.mark.parametrize("clients_per_step", [1, 3])
@pytest.mark.parametrize("reset", RESETS)
def test_an_epoch_hook_resets_the_optimizers_of_all_clients(hook, reset, clients_per_step, recwarn):
    module = fitted(with_edit(hook, RESETS[reset]), options={"clients_per_step": clients_per_step})
    assert module.weight.item() == pytest.approx(3)  # two steps halfway to 4; momentum would add 1
    assert not any("optimizer's state" in str(each.message) for each in recwarn)


@pytest.mark.parametrize("hook", ["on_train_epoch_start", "on_train_epoch_end"])
def test_an_epoch_hook_that_reloads_the_optimizer_changes_nothing(hook, recwarn):
    module = fitted(with_edit(hook, lambda optimizer: optimizer.load_state_dict(deepcopy(optimizer.state_dict()))))
    assert module.weight.item() == pytest.approx(4)
    assert not any("optimizer's state" in str(each.message) for each in recwarn)


def test_the_engines_own_change_within_an_epoch_hook_is_no_reset():
    module = with_edit("on_train_epoch_end", lambda optimizer: module.trainer.strategy.bank.hide_clients())
    assert fitted(module).weight.item() == pytest.approx(4)


@pytest.mark.parametrize("hook", ["on_train_epoch_start", "on_train_epoch_end"])
def test_an_epoch_hook_that_edits_the_optimizer_otherwise_gets_a_warning(hook):
    with pytest.warns(UserWarning, match="changed the optimizer's state"):
        fitted(with_edit(hook, lambda optimizer: [own["momentum_buffer"].mul_(2) for own in optimizer.state.values()]))


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:.*no optimizer")
def test_the_isolation_check_passes_a_module_without_an_optimizer():
    class Mean(Halfway):
        def __init__(self):
            super().__init__()
            self.automatic_optimization, self.mean = False, MeanMetric()

        def configure_optimizers(self):
            return None

        def training_step(self, batch, batch_idx):
            self.mean.update(batch)

        def on_train_epoch_end(self):
            self.weight.data.fill_(self.mean.compute())

    assert fitted(Mean(), callbacks=(check := IsolationCheck())).weight.item() == 4 and len(check.compared) == 3


def test_a_buffer_that_is_the_training_set_gets_a_warning():
    module = Halfway()
    module.register_buffer("samples", torch.ones(4))
    loader = DataLoader(TensorDataset(module.samples), collate_fn=lambda samples: samples[0][0])
    with pytest.warns(UserWarning, match="'samples' holds the training data"):
        silent_trainer("fedavg:2", max_epochs=1).fit(module, loader)


def test_a_minibatch_may_hold_a_mapping_that_iterates_over_its_values():
    class View(UserDict):
        def __iter__(self):
            return iter(self.data.values())

        def items(self):
            return self.data.items()

    class Reads(Halfway):
        def training_step(self, batch, batch_idx):
            return super().training_step(batch.input["target"], batch_idx)

    def collate(targets):
        return SimpleNamespace(input=View(target=torch.tensor(targets)))

    loader = DataLoader([2.0, 6.0], batch_sampler=[[0], [1]], collate_fn=collate)
    silent_trainer("fedavg:2", max_epochs=1).fit(module := Reads(), loader)
    assert module.weight.item() == 2


def test_a_checkpoint_with_an_added_array_resumes(tmp_path):
    fitted(Halfway()).trainer.save_checkpoint(tmp_path / "a.ckpt")
    torch.save(torch.load(tmp_path / "a.ckpt") | {"ids": np.array(["pad", 1], dtype=object)}, tmp_path / "b.ckpt")
    trainer, module = silent_trainer(FedAvgStrategy(optimizer_state="keep")), Halfway()
    data = DataLoader(FederatedDataset([1.0, 2.0, 9.0], [[0], [1], [2]]))
    trainer.fit(module, data, ckpt_path=tmp_path / "b.ckpt", weights_only=False)
    assert module.weight.item() == 3.5


def test_masks_of_the_weights_are_not_averaged():
    class Masked(Halfway):
        def on_train_batch_start(self, batch, batch_idx):
            self.masks = {"weight": (batch < 2).float().view(1, 1)}

    assert fitted(Masked()).masks["weight"].item() == 1


class Scheduled(Halfway):
    def configure_optimizers(self):
        steps = self.trainer.estimated_stepping_batches
        self.momentum = ((step + 1) / steps for step in range(steps))
        return super().configure_optimizers()

    def training_step(self, batch, batch_idx):
        return super().training_step(batch, batch_idx) * next(self.momentum)


@pytest.mark.parametrize("clients_per_step", [1, 3])
@pytest.mark.parametrize("sam", [False, True])
def test_each_client_follows_a_generator_of_numbers_from_its_start(clients_per_step, sam):
    callbacks = [SharpnessAware(1e-6)] * sam
    module = fitted(Scheduled(), options={"clients_per_step": clients_per_step}, callbacks=callbacks)
    assert module.trainer.global_step == 2
    assert module.weight.item() == pytest.approx(2.5, abs=1e-5)  # a quarter of the way to 4, then half of the rest


def test_a_second_federation_starts_a_new_generator_from_its_start():
    assert fitted(fitted(Scheduled())).weight.item() == pytest.approx(4 - 1.5 * 0.75 * 0.5)


def test_a_loss_may_hold_a_parameter_as_its_buffer():
    module = Halfway()
    module.pos_weight = torch.nn.Parameter(torch.tensor(15.0), requires_grad=False)
    module.loss = torch.nn.BCEWithLogitsLoss(pos_weight=module.pos_weight)
    assert fitted(module).weight.item() == pytest.approx(3)
    assert module.loss.pos_weight is module.pos_weight and module.pos_weight.item() == 15


def test_hooks_see_the_mean_of_a_copy_of_the_buffers():
    class CopiesStatistics(Halfway):
        def training_step(self, batch, batch_idx):
            self.norm(batch.float().expand(2, 1))
            self.copies = {name: buffer.clone() for name, buffer in self.named_buffers()}
            return super().training_step(batch, batch_idx)

    module = CopiesStatistics()
    module.norm = torch.nn.BatchNorm1d(1, momentum=1.0, affine=False)
    assert fitted(module).copies["norm.running_mean"].item() == pytest.approx(4)


@pytest.mark.parametrize("view", [lambda whole: whole[:1], torch.Tensor.numpy])
def test_written_attributes_that_share_memory_get_a_warning(view):
    class WritesView(Halfway):
        def training_step(self, batch, batch_idx):
            self.part[0] += 1
            return super().training_step(batch, batch_idx)

    module = WritesView()
    module.whole = torch.zeros(2)
    module.part = view(module.whole)
    with pytest.warns(UserWarning, match="share memory that training steps write"):
        fitted(module)


def test_epoch_values_of_steps_have_lightnings_keys():
    class ReadsResults(Halfway):
        def training_step(self, batch, batch_idx):
            self.log("target", batch.mean(), on_step=False, on_epoch=True)
            return super().training_step(batch, batch_idx)

        def on_train_epoch_end(self):
            found.append(self.trainer._results["training_step.target"].compute().item())

    found = []
    fitted(ReadsResults())
    assert found == pytest.approx([4, 4])


def test_a_memory_bank_that_validation_changes_gets_one_warning(recwarn):
    class Remembers(Halfway):
        def validation_step(self, batch, batch_idx):
            self.first, self.second, self.activation = self.first + batch, self.second + batch, batch

        def training_step(self, batch, batch_idx):
            self.validation_step(batch, batch_idx)
            return super().training_step(batch, batch_idx)

        def val_dataloader(self):
            return DataLoader([5.0])

    module = Remembers()
    module.first, module.second = torch.zeros(1), torch.zeros(1)
    fitted(module)
    (message,) = {str(each.message) for each in recwarn if "An evaluation step changes" in str(each.message)}
    assert "'first', 'second'," in message and "activation" not in message


class StepsIrregularly(Halfway):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        if batch_idx or batch < 5:  # the second client leaves out its first minibatch
            self.optimizers().zero_grad()
            self.manual_backward(super().training_step(batch, batch_idx))
            self.optimizers().step()


def steps_of_irregular_fit(folder):
    saver = pl.callbacks.ModelCheckpoint(folder, every_n_train_steps=2, save_top_k=-1)
    strategy = FedAvgStrategy(timeout=20)
    trainer = silent_trainer(strategy, devices=2, max_steps=3, callbacks=saver, enable_checkpointing=True)
    trainer.fit(StepsIrregularly(), DataLoader(FederatedDataset([1.0] * 5 + [9.0] * 5, [range(5), range(5, 10)])))
    return trainer.global_step


@pytest.mark.integration
def test_ranks_stop_and_save_together_if_their_clients_step_irregularly(tmp_path):
    assert run_ranks(2, steps_of_irregular_fit, tmp_path) == [3, 3]
    assert [file.name for file in tmp_path.glob("*.ckpt")] == ["epoch=0-step=2.ckpt"]


@pytest.mark.parametrize("hook", ["on_train_batch_start", "training_step"])
def test_scaffold_divides_by_the_rates_that_the_module_sets(hook):
    def with_warm_up(self, batch, batch_idx):
        self.trainer.optimizers[0].param_groups[0]["lr"] = 0.25 * (batch_idx + 1)
        return getattr(Halfway, hook)(self, batch, batch_idx)

    strategy = ScaffoldStrategy(local_steps=2)
    module, data = type("WarmsUp", (Halfway,), {hook: with_warm_up})(), FederatedDataset([2.0, 10.0], [[0], [1]])
    silent_trainer(strategy, max_epochs=1).fit(module, DataLoader(data))
    assert strategy.c.item() == pytest.approx(-6 / 0.75)  # both clients reach their targets
