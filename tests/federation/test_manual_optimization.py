"""Modules with manual optimization, which backpropagate and step by themselves, do what their clients' rules say."""

from __future__ import annotations

import copy
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import Classifier, all_rows, clients, silent_trainer
from lightning.pytorch.plugins.precision import DoublePrecision, MixedPrecision
from torch import Tensor, nn
from torch.utils.data import DataLoader

from lightning_fed import DFedSAMStrategy, FedAvgStrategy, FederatedStrategy, ScaffoldStrategy
from lightning_fed.callbacks import SharpnessAware
from lightning_fed.data import FederatedDataset
from lightning_fed.federation.steps.rules import LocalRule, SharpnessAwareRule
from lightning_fed.sharpness import ascent


class Manual(Classifier):
    """The same classifier, which backpropagates and steps by itself."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.automatic_optimization = False

    def training_step(self, batch: Any, batch_idx: int) -> None:
        optimizer: Any = self.optimizers()
        loss = super().training_step(batch, batch_idx)
        optimizer.zero_grad()
        self.manual_backward(loss)
        optimizer.step()


class Late(Manual):
    """Steps with the gradients of two minibatches, when the next one has come."""

    def training_step(self, batch: Any, batch_idx: int) -> None:
        optimizer: Any = self.optimizers()
        if batch_idx % 2 == 0:
            optimizer.step()
            optimizer.zero_grad()
        self.manual_backward(Classifier.training_step(self, batch, batch_idx))


class ByClosure(Manual):
    def training_step(self, batch: Any, batch_idx: int) -> None:
        optimizer: Any = self.optimizers()

        def closure() -> Tensor:
            loss = Classifier.training_step(self, batch, batch_idx)
            optimizer.zero_grad()
            self.manual_backward(loss)
            return loss

        with self.toggled_optimizer(optimizer):
            optimizer.step(closure=closure)


class Caching(MixedPrecision):
    """Keeps the weights that it has cast, as autocast does by itself: they must not outlive a move of the model."""

    def autocast_context_manager(self) -> torch.autocast:
        return torch.autocast("cpu", dtype=torch.bfloat16)


class PastLightning(Manual):
    """Of whose steps Lightning knows nothing, nor counts them."""

    def optimizers(self, use_pl_optimizer: bool = True) -> Any:
        return super().optimizers(use_pl_optimizer=False)


class ByClosureOfItsOwn(PastLightning, ByClosure):
    pass


def dfedsam() -> FederatedStrategy:
    return DFedSAMStrategy("ring", rho=0.1, num_clients=3, optimizer_state="keep")


def trained(
    module: pl.LightningModule, strategy: FederatedStrategy | None = None, **settings: Any
) -> tuple[Any, dict[str, Tensor], int]:
    pl.seed_everything(0, verbose=False)
    strategy = dfedsam() if strategy is None else strategy
    trainer = silent_trainer(strategy, max_epochs=2, **settings)
    trainer.fit(module, DataLoader(clients(3), 4, shuffle=True))
    return all_rows(strategy), dict(trainer.callback_metrics), trainer.global_step


@pytest.mark.parametrize("kind", [Manual, ByClosure])
@pytest.mark.parametrize("precision", [DoublePrecision(), Caching("bf16-mixed", "cpu")], ids=["64-true", "bf16-mixed"])
def test_it_is_that_of_automatic_optimization(kind: type[Manual], precision: Any) -> None:
    """To the bit, with dropout and BatchNorm, whose statistics are those of the first pass."""
    made = []
    for each in (Classifier, kind):
        pl.seed_everything(1, verbose=False)
        made.append(trained(each(), plugins=[precision]))
    (rows, logged, steps), (manual_rows, manual_logged, manual_steps) = made
    assert (rows == manual_rows).all() and steps == manual_steps > 0
    assert logged.keys() == manual_logged.keys() and all(torch.equal(logged[key], manual_logged[key]) for key in logged)


@pytest.mark.parametrize("strategy", [ScaffoldStrategy, partial(FedAvgStrategy, local_rule=SharpnessAwareRule(0.1))])
def test_steps_past_lightning_are_seen(strategy: Any) -> None:
    pl.seed_everything(1, verbose=False)
    module = Manual()
    rows = [trained(copy.deepcopy(module), strategy(num_clients=3))[0]]
    for kind in (PastLightning, ByClosureOfItsOwn):
        module.__class__ = kind
        rows.append(trained(copy.deepcopy(module), strategy(num_clients=3))[0])
    assert (rows[0] == rows[1]).all() and (rows[0] == rows[2]).all()


def test_the_callback_takes_it_too() -> None:
    rows = []
    for kind in (Classifier, Manual):
        pl.seed_everything(1, verbose=False)
        rows.append(trained(kind(), FedAvgStrategy(num_clients=3), callbacks=[SharpnessAware(0.1)])[0])
    assert (rows[0] == rows[1]).all()


class Accumulating(Manual):
    def training_step(self, batch: Any, batch_idx: int) -> None:
        self.manual_backward(Classifier.training_step(self, batch, batch_idx))
        if batch_idx % 2:
            optimizer: Any = self.optimizers()
            optimizer.step()
            optimizer.zero_grad()


@pytest.mark.parametrize(
    ("kind", "says"),
    [
        (Accumulating, "requires one step of each optimizer per minibatch, .* has taken 0 with 1 optimizer"),
    ],
)
def test_steps_with_which_an_algorithm_cannot_reckon_are_refused(kind: type[Manual], says: str) -> None:
    with pytest.raises(ValueError, match=f"ScaffoldStrategy {says}"):
        trained(kind(), ScaffoldStrategy(num_clients=3))
    assert trained(kind(), FedAvgStrategy(num_clients=3))[2] > 0  # which does not ask


class Duel(pl.LightningModule):
    """Two players with an optimizer each; the second sees the first's new weights."""

    def __init__(self, toggles: bool) -> None:
        super().__init__()
        self.automatic_optimization, self.toggles = False, toggles
        self.first, self.second = nn.Linear(3, 3, bias=False), nn.Linear(3, 3, bias=False)

    def configure_optimizers(self) -> Any:
        optimizers = [torch.optim.SGD(player.parameters(), 0.1) for player in (self.first, self.second)]
        return optimizers, [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5) for optimizer in optimizers]

    def loss(self, x: Tensor, player: int) -> Tensor:
        both = torch.tanh(self.second(torch.tanh(self.first(x))))
        return both.square().mean() if player else -(both - x).square().mean()

    def training_step(self, batch: Any, batch_idx: int) -> None:
        for player, (optimizer, scheduler) in enumerate(zip(self.optimizers(), self.lr_schedulers())):
            toggled: AbstractContextManager[Any] = self.toggled_optimizer(optimizer) if self.toggles else nullcontext()
            with toggled:
                optimizer.zero_grad()
                self.manual_backward(self.loss(batch[0], player))
                optimizer.step()
                scheduler.step()


@pytest.mark.parametrize("toggles", [True, False])
def test_each_of_several_backward_passes_has_its_own(toggles: bool) -> None:
    """By hand: the worst point is sought in what the backward pass reaches."""
    pl.seed_everything(0, verbose=False)
    module, by_hand = Duel(toggles).double(), Duel(toggles).double()
    by_hand.load_state_dict(module.state_dict())
    data = torch.utils.data.TensorDataset(torch.randn(12, 3, dtype=torch.float64))
    strategy = FedAvgStrategy(num_clients=1, local_rule=SharpnessAwareRule(0.5))
    trainer = silent_trainer(strategy, max_epochs=1, precision="64-true")
    trainer.fit(module, DataLoader(FederatedDataset(data, [range(12)]), 4))

    players, lr = [by_hand.first.weight, by_hand.second.weight], 0.1
    for x in data.tensors[0].split(4):
        for player, own in enumerate(players):
            moves = [own] if toggles else players
            g = torch.autograd.grad(by_hand.loss(x, player), moves)
            with torch.no_grad():
                e = ascent(moves, g, rho=0.5)
                torch._foreach_add_(moves, e)
            (worst,) = torch.autograd.grad(by_hand.loss(x, player), [own])
            with torch.no_grad():
                torch._foreach_sub_(moves, e)
                own.sub_(worst, alpha=lr)
        lr /= 2
    for mine, his in zip(module.parameters(), by_hand.parameters()):
        torch.testing.assert_close(mine, his, rtol=0, atol=1e-12)
    assert trainer.global_step == 6 and all(parameter.requires_grad for parameter in module.parameters())


def test_gradients_of_several_minibatches_may_wait() -> None:
    rows, _, steps = trained(Late())
    assert np.isfinite(rows).all() and steps > 0


def test_a_backward_pass_that_it_cannot_see_is_refused() -> None:
    class Direct(Manual):
        def manual_backward(self, loss: Tensor, *args: Any, **kwargs: Any) -> None:
            loss.backward()

    with pytest.raises(ValueError, match=r"without self.manual_backward\(loss\), which SharpnessAwareRule"):
        trained(Direct())


def test_a_later_backward_pass_is_not_taken_for_one_that_the_second_pass_leaves_out() -> None:
    class Guarded(pl.LightningModule):
        """Only the perturbed loss of the first weight exceeds the limit."""

        def __init__(self) -> None:
            super().__init__()
            self.automatic_optimization, self.weights = False, nn.ParameterList([torch.ones(()), torch.ones(())])

        def training_step(self, batch: Any) -> None:
            for weight, optimizer, limit in zip(self.weights, self.optimizers(), (1.1, 9.0)):
                if (loss := weight.square()) < limit:
                    optimizer.zero_grad()
                    self.manual_backward(loss)
                    optimizer.step()

        def configure_optimizers(self) -> Any:
            return [torch.optim.SGD([weight], 0.1) for weight in self.weights]

    with pytest.warns(match="left out a call"):
        silent_trainer(dfedsam(), max_steps=2).fit(module := Guarded(), DataLoader(clients(3), 4))
    assert [weight.item() for weight in module.weights] == pytest.approx([1 - 0.1 * 2, 1 - 0.1 * 2.2])


class Moody(Manual):
    """Leaves out every second backward pass."""

    def __init__(self):
        super().__init__()
        Moody.calls = 0

    def manual_backward(self, loss, *args, **kwargs):
        Moody.calls += 1
        if Moody.calls % 2:
            super().manual_backward(loss, *args, **kwargs)


def test_a_rule_other_than_sam_refuses_a_second_pass_that_leaves_out_a_backward_pass():
    class Again(LocalRule):
        def after_backward(self, gradient):
            gradient.recompute()

    with pytest.raises(RuntimeError, match=r"left out a call when Again .* depend only on the minibatch"):
        trained(Moody(), FedAvgStrategy(num_clients=3, local_rule=Again()))


def test_a_backward_pass_that_the_second_pass_leaves_out_uses_the_first_gradient() -> None:
    with pytest.warns(match=r"Moody\.training_step has called manual_backward 1 times, but left out.* unperturbed"):
        torch.manual_seed(0)
        rows, *_ = trained(Moody())
    torch.manual_seed(0)
    plain = DFedSAMStrategy("ring", rho=0.0, num_clients=3, optimizer_state="keep")
    np.testing.assert_array_equal(rows, trained(Manual(), plain)[0])


class CountsItsSteps(PastLightning):
    def on_train_batch_end(self, *args):
        self.trainer.fit_loop.epoch_loop.manual_optimization.optim_step_progress.total.completed += 1


@pytest.mark.parametrize("strategy", [dfedsam, partial(FedAvgStrategy, num_clients=3)])
def test_a_module_may_advance_global_step_itself(strategy):
    assert trained(CountsItsSteps(), strategy())[2] == trained(Manual(), strategy())[2] > 0
