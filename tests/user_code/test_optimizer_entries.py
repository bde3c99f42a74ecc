"""What an optimizer's step writes into its attributes and parameter groups, as epoch hooks see it."""

import itertools
import pickle
from types import SimpleNamespace

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.demos.boring_classes import BoringModel

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders
from lightning_fed.second_pass import training_loss


class Counts(torch.optim.SGD):
    """Its steps shrink with a count in an attribute and a sum in the parameter group."""

    def __init__(self, parameters):
        super().__init__(parameters, 1.0)
        self.steps, self.param_groups[0]["sum"] = 0, 0.0

    def step(self, closure):
        closure()
        (group,) = self.param_groups
        self.steps, group["sum"] = self.steps + 1, group["sum"] + 0.5
        group["params"][0].data -= group["params"][0].grad / (self.steps + group["sum"])


class Module(LightningModule):
    def __init__(self, hook):
        super().__init__()
        self.weight, self.hook, self.seen = torch.nn.Parameter(torch.zeros(())), hook, []

    def training_step(self, x):
        return -self.weight * x.mean()

    def on_train_epoch_end(self):
        optimizer = self.trainer.optimizers[0]
        self.seen.append((optimizer.steps, optimizer.param_groups[0]["sum"]))
        self.hook(self.trainer)

    def configure_optimizers(self):
        return Counts(self.parameters())


def fit(hook, clients, optimizer_state="keep", path=None, **options):
    strategy = FedAvgStrategy(optimizer_state=optimizer_state, **options) if clients else "auto"
    loader = torch.utils.data.DataLoader(torch.ones(3))
    data = ClientLoaders([loader] * clients) if clients else loader
    silent_trainer(strategy).fit(module := Module(hook), data, ckpt_path=path)
    return module


def restart(trainer):
    trainer.optimizers[0].steps, trainer.optimizers[0].param_groups[0]["sum"] = 0, 1.0


def clear_and_restart(trainer):
    trainer.optimizers[0].state.clear()
    restart(trainer)


def evaluate_clients(trainer):
    if isinstance(trainer.strategy, FedAvgStrategy):
        trainer.strategy.each_client(training_loss)


@pytest.mark.parametrize("clients", [1, 3])
@pytest.mark.parametrize("hook", [id, restart, clear_and_restart, evaluate_clients])
def test_epoch_hooks_read_and_assign_them_as_in_plain_lightning(hook, clients):
    plain, federated = fit(hook, 0), fit(hook, clients)
    assert federated.seen == plain.seen
    assert federated.weight.item() == pytest.approx(plain.weight.item())


@pytest.mark.parametrize("hook", [id, evaluate_clients])
def test_a_client_that_is_sampled_later_starts_from_the_initial_values(hook):
    class Blind(Module):
        on_train_epoch_end = LightningModule.on_train_epoch_end

    strategy = FedAvgStrategy(optimizer_state="keep", cohort_size=1)
    silent_trainer(strategy).fit(blind := Blind(id), ClientLoaders([torch.ones(3)] * 5, batch_size=1))
    assert fit(hook, 5, cohort_size=1).weight.item() == blind.weight.item()


def test_a_checkpoint_that_a_hook_saves_keeps_them_out_of_the_hyperparameters(tmp_path):
    def save(trainer):
        trainer.save_checkpoint(tmp_path / f"{trainer.current_epoch}.ckpt")

    whole = fit(save, 5, cohort_size=1)
    assert torch.load(tmp_path / "0.ckpt")["optimizer_states"][0]["param_groups"][0]["sum"] == 0
    assert fit(id, 5, path=tmp_path / "0.ckpt", cohort_size=1).weight.item() == whole.weight.item()


def test_a_hook_may_remove_a_group_that_has_entries():
    class CountsInGroups(torch.optim.SGD):
        def step(self, closure):
            for group in self.param_groups:
                group["steps"] = group.get("steps", 0) + 1
            return super().step(closure)

    class Removes(LightningModule):
        def __init__(self):
            super().__init__()
            self.weights = torch.nn.ParameterList(torch.zeros(()) for _ in range(2))

        def training_step(self, x):
            return -sum(self.weights) * x.mean()

        def on_train_epoch_end(self):
            del self.trainer.optimizers[0].param_groups[1:]

        def configure_optimizers(self):
            return CountsInGroups([{"params": [weight]} for weight in self.weights], 1.0)

    data = ClientLoaders([torch.ones(3)] * 2, batch_size=1)
    silent_trainer(FedAvgStrategy(optimizer_state="keep")).fit(module := Removes(), data)
    assert [weight.item() for weight in module.weights] == [9, 3]


class StartsLazily(torch.optim.SGD):
    """A flag records that it has created its state, a sum of gradients."""

    def __init__(self, parameters):
        super().__init__(parameters, 1.0)
        self.has_started = False

    def step(self, closure):
        closure()
        (weight,) = self.param_groups[0]["params"]
        if not self.has_started:
            self.has_started, self.state[weight]["sum"] = True, torch.zeros_like(weight)
        weight.data -= self.state[weight]["sum"].add_(weight.grad)


class ReadsFlag(Module):
    def on_train_epoch_end(self):
        pass

    def validation_step(self, x):
        optimizer = self.trainer.optimizers[0]
        self.seen.append(float(optimizer.state[self.weight]["sum"]) if optimizer.has_started else None)

    def configure_optimizers(self):
        return StartsLazily(self.parameters())


@pytest.mark.parametrize(("state", "weight", "seen"), [("reset", 12, [None, None]), ("keep", 21, [-3, -6])])
def test_a_flag_is_reset_with_the_state_also_after_resuming(state, weight, seen, tmp_path):
    def trained(path=None, **flags):
        loader = torch.utils.data.DataLoader(torch.ones(3))
        trainer = silent_trainer(FedAvgStrategy(optimizer_state=state), max_epochs=2, num_sanity_val_steps=0, **flags)
        trainer.fit(module := ReadsFlag(None), ClientLoaders([loader] * 2), [torch.ones(1)], ckpt_path=path)
        return module

    saves = ModelCheckpoint(tmp_path, "{step}", save_top_k=-1, every_n_train_steps=1)
    for module in (trained(callbacks=[saves], enable_checkpointing=True), trained(tmp_path / "step=2.ckpt")):
        assert (module.weight.item(), module.seen) == (weight, seen)


def test_a_trainer_whose_optimizer_has_a_scheduler_can_be_pickled_after_the_fit():
    (trainer := silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=1, limit_val_batches=0)).fit(BoringModel())
    assert pickle.loads(pickle.dumps(trainer)).global_step == trainer.global_step > 0


def test_a_request_that_the_step_clears_is_not_renewed_by_a_reset():
    class Doubles(torch.optim.SGD):
        doubles = False

        def step(self, closure):
            closure()
            (weight,) = self.param_groups[0]["params"]
            weight.data -= (1 + self.doubles) * weight.grad
            self.doubles = False

    class Asks(Module):
        def on_train_epoch_end(self):
            if self.current_epoch == 0:
                self.trainer.optimizers[0].doubles = True

        def configure_optimizers(self):
            return Doubles(self.parameters())

    data = ClientLoaders([torch.utils.data.DataLoader(torch.ones(3))] * 2)
    silent_trainer(FedAvgStrategy(), max_epochs=4).fit(module := Asks(None), data)
    assert module.weight.item() == 4 * 3 + 1


@pytest.mark.parametrize(("state", "clients", "warns"), [("keep", 2, True), ("keep", 1, False), ("reset", 2, False)])
def test_a_validation_step_that_reads_one_clients_state_gets_a_warning(state, clients, warns, recwarn):
    data = ClientLoaders([torch.utils.data.DataLoader(torch.ones(3))] * clients)
    silent_trainer(FedAvgStrategy(optimizer_state=state)).fit(ReadsFlag(None), data, [torch.ones(1)])
    assert any("validation step reads the optimizer's state" in str(each.message) for each in recwarn) == warns


@pytest.mark.parametrize(
    ("make", "use", "text"),
    [
        (torch.Generator, lambda kept: torch.rand(1, generator=kept), "change the attribute Keeps.kept, which"),
        (itertools.count, next, "change the attribute Keeps.kept, which"),
        (lambda: SimpleNamespace(sum=torch.zeros(2)), lambda kept: kept.sum.add_(1), "Keeps keeps tensors in `kept`"),
    ],
)
def test_what_clients_share_in_an_optimizer_gets_a_warning(make, use, text):
    class Keeps(Counts):
        def step(self, closure):
            use(self.kept)
            super().step(closure)

    module = Module(id)
    module.configure_optimizers = lambda: vars(optimizer := Keeps(module.parameters())).update(kept=make()) or optimizer
    with pytest.warns(UserWarning, match=text):
        silent_trainer(FedAvgStrategy()).fit(module, ClientLoaders([torch.utils.data.DataLoader(torch.ones(3))] * 2))
