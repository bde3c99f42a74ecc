"""The table of docs/guides/your-module.md: how often each hook is called, as which client, and with what."""

from __future__ import annotations

from collections import Counter
from functools import wraps
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from federations import Classifier, clients, loaders, samples, silent_trainer
from torch.utils.data import DataLoader

from lightning_fed import DFedSAMStrategy, EControlStrategy, FedAvgStrategy
from lightning_fed.data import ClientLoaders

ONCE = ["setup", "configure_model", "on_fit_start", "on_train_start", "on_train_epoch_start", "on_train_epoch_end"]
OF_EACH_CLIENT = [
    "on_train_batch_start",
    "training_step",
    "on_train_batch_end",
    "optimizer_step",
    "backward",
    "on_before_zero_grad",
    "on_after_backward",
    "on_before_optimizer_step",
    "configure_gradient_clipping",
    "on_before_batch_transfer",
    "on_after_batch_transfer",
]


class Counts(Classifier):
    """Overrides every hook of the table, and notes with how many samples it was called."""

    def __init__(self) -> None:
        super().__init__(norm=False)
        self.called: Counter[str] = Counter()
        self.sizes: list[int] = []


def counted(hook: str) -> Any:
    def call(self: Counts, *args: Any, **kwargs: Any) -> Any:
        self.called[hook] += 1
        if hook in ("on_train_batch_start", "training_step"):
            self.sizes.append(len(args[0][1]))
        return getattr(super(Counts, self), hook)(*args, **kwargs)

    return call


for name in (*ONCE, *OF_EACH_CLIENT):
    setattr(Counts, name, counted(name))


class CountsJointSteps(pl.Callback):
    def __init__(self) -> None:
        self.called: Counter[str] = Counter()

    def on_train_batch_start(self, *_: Any) -> None:
        self.called["on_train_batch_start"] += 1

    def on_train_batch_end(self, *_: Any) -> None:
        self.called["on_train_batch_end"] += 1


def test_hooks_are_called_as_often_as_the_table_says() -> None:
    module, callback = Counts(), CountsJointSteps()
    strategy = FedAvgStrategy(num_clients=3, local_steps=2)
    trainer = silent_trainer(strategy, max_epochs=1, callbacks=[callback], gradient_clip_val=1.0, limit_val_batches=0)
    trainer.fit(module, *loaders(clients(3)))
    assert {hook: module.called[hook] for hook in ONCE} == dict.fromkeys(ONCE, 1)
    assert {hook: module.called[hook] for hook in OF_EACH_CLIENT} == dict.fromkeys(OF_EACH_CLIENT, 3 * 2)
    assert callback.called == {"on_train_batch_start": 2, "on_train_batch_end": 2} and trainer.global_step == 2
    assert module.sizes == [4] * 12


@pytest.mark.parametrize("kind, options", [(FedAvgStrategy, {"cohort_size": 2}), (EControlStrategy, {})])
def test_end_hooks_find_their_step_processed(kind, options):
    class Reads(Classifier):
        def on_train_batch_end(self, outputs, batch, batch_idx):
            progress = self.trainer.fit_loop.epoch_loop.batch_progress
            assert progress.current.processed == batch_idx + 1 and progress.total.processed == progress.total.ready
            assert progress.current.completed == batch_idx
            lengths.setdefault(self.current_epoch, set()).add(self.trainer.num_training_batches)
            steps[self.current_epoch] = {batch_idx + 1}

    lengths, steps = {}, {}
    trainer = silent_trainer(kind(num_clients=3, **options), max_epochs=3)
    trainer.fit(Reads(), ClientLoaders([DataLoader(samples(size), 4) for size in (8, 16, 24)]))
    assert lengths == steps and len(steps) == 3
    assert trainer.fit_loop.epoch_loop.batch_progress.total.processed == trainer.global_step


def test_a_hook_writes_into_the_client_whose_step_it_is() -> None:
    class Marks(Classifier):
        """Adds a number of the minibatch to the bias, where the other clients would find it."""

        seen: list[float]

        def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
            self.seen.append(float(self.net[4].bias[0]))
            with torch.no_grad():
                self.net[4].bias[0] += 100.0

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=0.0)

    module = Marks(norm=False)
    module.seen = []
    start = float(module.net[4].bias[0])
    silent_trainer(FedAvgStrategy(num_clients=3, local_steps=2), max_epochs=1).fit(module, *loaders(clients(3)))
    assert module.seen == pytest.approx([start] * 3 + [start + 100] * 3, abs=1e-4)


class PlansInSetup(Classifier):
    def setup(self, stage: str) -> None:
        self.planned = self.trainer.estimated_stepping_batches


class PlansRates(Classifier):
    def configure_optimizers(self) -> Any:
        self.planned = self.trainer.estimated_stepping_batches
        return super().configure_optimizers()


@pytest.mark.parametrize("plans", [PlansInSetup, PlansRates])
def test_the_number_of_steps_is_right_when_rates_are_planned(plans: Any) -> None:
    for settings, planned in (({"max_epochs": 2}, 8), ({"max_steps": 5, "max_epochs": 4}, 5)):
        module = plans()
        trainer = silent_trainer(FedAvgStrategy(num_clients=3), **settings)
        trainer.fit(module, *loaders(clients(3)))
        assert module.planned == trainer.global_step == planned
    module, trainer = plans(), silent_trainer(FedAvgStrategy(num_clients=3, cohort_size=1))
    trainer.fit(module, *loaders(clients(3)))
    assert module.planned == trainer.global_step


def test_a_hook_that_is_put_into_an_object_is_called() -> None:
    """As profilers do: under the name, and with the signature, of the empty hook."""
    called: Counter[str] = Counter()

    def watch(owner: Any, hook: str) -> None:
        before = getattr(owner, hook)

        @wraps(before)
        def call(*args: Any, **kwargs: Any) -> Any:
            called[type(owner).__name__] += 1
            return before(*args, **kwargs)

        setattr(owner, hook, call)

    module, callback = Classifier(norm=False), pl.Callback()
    watch(module, "on_after_backward")
    watch(callback, "on_before_zero_grad")
    trainer = silent_trainer(FedAvgStrategy(num_clients=1), max_epochs=1, callbacks=[callback])
    trainer.fit(module, loaders(clients(1))[0])
    assert called == {"Classifier": trainer.global_step, "Callback": trainer.global_step}


class StepsInHelper(Classifier):
    automatic_optimization = False

    def optimizer_step(self, optimizer, loss):
        optimizer.zero_grad()
        self.manual_backward(loss)
        optimizer.step()

    def training_step(self, batch, batch_idx):
        self.optimizer_step(self.optimizers(), loss=super().training_step(batch, batch_idx))


def test_a_manual_step_may_call_its_own_optimizer_step():
    expected, module = Classifier(norm=False), StepsInHelper(norm=False)
    module.load_state_dict(expected.state_dict())
    for each in expected, module:
        silent_trainer(FedAvgStrategy(num_clients=2, seed=0), max_epochs=1).fit(each, loaders(clients(2))[0])
    torch.testing.assert_close(module.state_dict(), expected.state_dict())


@pytest.mark.filterwarnings("ignore:.*within a round")
@pytest.mark.parametrize("strategy", [FedAvgStrategy, DFedSAMStrategy])
def test_weights_may_be_swapped_in_the_hooks_that_set_the_mode_of_a_validation_within_a_round(strategy):
    class Swaps(Classifier):
        def on_validation_model_eval(self):
            super().on_validation_model_eval()
            self.kept = self.net[0].weight.detach().clone()
            self.net[0].weight.data.zero_()

        def validation_step(self, batch, batch_idx):
            assert not self.net[0].weight.any()

        def on_validation_model_train(self):
            super().on_validation_model_train()
            self.net[0].weight.data.copy_(self.kept)

    weights = []
    for kind in (Swaps, Classifier):
        pl.seed_everything(0, verbose=False)
        trainer = silent_trainer(strategy(num_clients=3), max_epochs=1, val_check_interval=1)
        trainer.fit(module := kind(), DataLoader(clients(3), 4), DataLoader(clients(3), 64))
        weights.append(module.net[0].weight)
    assert torch.equal(*weights)
