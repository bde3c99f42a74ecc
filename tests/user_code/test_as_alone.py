"""What a module does by itself in a step happens once for each client, as if it were alone; or it is refused."""

from __future__ import annotations

import copy
import random
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from clients_apart import BATCH, assert_apart, assert_as_alone, row_beside
from federations import silent_trainer
from module_zoo import FEATURES, Adversaries, Gated, Net
from pytorch_optimizer import Lookahead
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import FedAvgStrategy, FedCMStrategy, ScaffoldStrategy
from lightning_fed.data import FederatedDataset


class RateByHand(Net):
    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        for group in self.optimizers().param_groups:
            group["lr"] *= 0.9
        return super().training_step(batch, batch_idx)


class StepsItsScheduler(Net):
    def configure_optimizers(self) -> Any:
        optimizer = super().configure_optimizers()
        return [optimizer], [LambdaLR(optimizer, lambda steps: 1 / (1 + steps))]

    def on_train_batch_end(self, *_: Any) -> None:
        self.lr_schedulers().step()


class StepsItOften(StepsItsScheduler):
    def on_train_batch_start(self, *_: Any) -> None:
        self.lr_schedulers().step()
        for group in self.optimizers().param_groups:
            group["weight_decay"] = 0.01 * self.global_step

    def on_before_optimizer_step(self, *_: Any) -> None:
        self.lr_schedulers().step()


class OwnScheduler(Net):
    """Of which Lightning does not know."""

    def configure_optimizers(self) -> Any:
        optimizer = super().configure_optimizers()
        self.__dict__["scheduler"] = LambdaLR(optimizer, lambda steps: 1 / (1 + steps))
        return optimizer

    def on_train_batch_end(self, *_: Any) -> None:
        self.scheduler.step()


class TakesTurns(Adversaries):
    """Wasserstein GANs: which network learns depends on the number of steps."""

    def training_step(self, batch: Any, batch_idx: int) -> None:
        number = self.global_step % 2
        optimizer = self.optimizers()[number]
        optimizer.zero_grad()
        self.manual_backward((1 - 2 * number) * self.critic(self(batch[0]) - batch[1]).tanh().mean())
        optimizer.step()


class FollowsItsLoss(Net):
    """What a step has logged is found in the Trainer, in this step and in the next one."""

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        before = float(self.trainer.callback_metrics.get("loss", 1.0))
        loss = super().training_step(batch, batch_idx)
        self.log("loss", loss)
        self.log("both", loss, on_step=True, on_epoch=True, prog_bar=True)
        assert self.trainer.callback_metrics["both"] == self.trainer.logged_metrics["both_step"] == loss
        assert self.trainer.progress_bar_metrics["both_step"] == float(loss)
        return loss * (1 + before)

    def on_train_batch_end(self, *_: Any) -> None:
        self.net[0].weight.data *= 1 - 0.01 * float(self.trainer.callback_metrics["loss"])


GENERATORS: dict[str, tuple[Callable[[int], Any], Callable[[Any], float]]] = {
    "sobol": (lambda seed: torch.quasirandom.SobolEngine(1, scramble=True, seed=seed), lambda own: float(own.draw())),
    "torch": (lambda seed: torch.Generator().manual_seed(seed), lambda own: float(torch.rand((), generator=own))),
    "numpy": (np.random.default_rng, lambda own: own.random()),
    "python": (random.Random, lambda own: own.random()),
}


class DrawsByItself(Net):
    """Of a generator that a module keeps every client has one."""

    def __init__(self, kind: str) -> None:
        super().__init__()
        make, self.draw = GENERATORS[kind]
        self.source = make(3)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        return super().training_step(batch, batch_idx) * self.draw(self.source)


@pytest.mark.parametrize("kind", GENERATORS)
def test_a_generator_of_its_own_gives_a_client_the_same_numbers(kind: str) -> None:
    assert_as_alone(lambda: DrawsByItself(kind))


class CountsByItself(torch.optim.SGD):
    """Corrects its rate by a number of steps that is an attribute, and by a norm that is another one."""

    def __init__(self, parameters: Any, lr: float = 0.01) -> None:
        super().__init__(parameters, lr)
        self.steps, self.norm = 0, torch.zeros(())

    def step(self, closure: Any = None) -> Any:
        with torch.enable_grad():
            loss = closure()
        gradients = [parameter.grad for parameter in self.param_groups[0]["params"]]
        self.steps += 1
        self.norm = 0.9 * self.norm + 0.1 * nn.utils.get_total_norm(gradients)
        for gradient in gradients:
            gradient.div_((1 - 0.9**self.steps) * (1 + self.norm))
        super().step()
        return loss


def test_what_an_optimizer_counts_in_attributes_is_a_clients() -> None:
    assert_apart(lambda: Net(CountsByItself))
    assert_as_alone(lambda: Net(CountsByItself))


def test_what_an_optimizer_around_another_one_counts_is_a_clients() -> None:
    assert_as_alone(lambda: Net(lambda parameters: Lookahead(torch.optim.Adam(parameters, 0.01), k=3)))


class Phases(Net):
    """Trains with another optimizer from the second epoch on."""

    def on_train_epoch_start(self) -> None:
        if self.current_epoch == 1:
            self.trainer.optimizers = [torch.optim.Adam(self.parameters(), 0.05)]


def test_an_optimizer_that_comes_later_is_each_clients_own() -> None:
    assert_apart(Phases)
    assert_as_alone(Phases)


class ReplacesCritic(Adversaries):
    """After ``trainer.optimizers[1] = ...``, Lightning goes on stepping the earlier optimizer."""

    def __init__(self, in_place: bool) -> None:
        super().__init__()
        self.in_place = in_place

    def on_train_epoch_start(self) -> None:
        optimizers = self.trainer.optimizers if self.in_place else [*self.trainer.optimizers]
        if self.current_epoch == 1:
            optimizers[1] = torch.optim.Adam(self.critic.parameters(), 0.05)
            if not self.in_place:
                self.trainer.optimizers = optimizers


@pytest.mark.parametrize("in_place", [True, False])
def test_replacing_one_optimizer_leaves_each_client_its_state_in_the_others(in_place: bool) -> None:
    assert_apart(lambda: ReplacesCritic(in_place))
    assert_as_alone(lambda: ReplacesCritic(in_place))


class KeepsMomentum(torch.optim.SGD):
    """In a list that its constructor has made."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, lr=0.01)
        self.velocity = [torch.zeros_like(parameter) for parameter in self.param_groups[0]["params"]]

    def step(self, closure: Any = None) -> Any:
        loss = super().step(closure)
        for velocity, parameter in zip(self.velocity, self.param_groups[0]["params"]):
            parameter.data.sub_(velocity.mul_(0.9).add_(parameter.grad), alpha=0.01)
        return loss


def test_an_optimizer_that_keeps_tensors_in_attributes_is_refused() -> None:
    with pytest.raises(ValueError, match="KeepsMomentum keeps tensors in `velocity`"):
        assert_apart(lambda: Net(KeepsMomentum))


@pytest.mark.parametrize(
    "module", [RateByHand, StepsItsScheduler, StepsItOften, OwnScheduler, TakesTurns, FollowsItsLoss, Gated]
)
@pytest.mark.filterwarnings("ignore:Detected call of")
def test_it_happens_once_a_client(module: type[Net]) -> None:
    assert_as_alone(module)


def test_a_client_finds_no_metrics_of_others() -> None:
    assert_apart(FollowsItsLoss)
    with pytest.warns(UserWarning, match="one by one: FollowsItsLoss.training_step reads the Trainer's metrics"):
        together = row_beside(FollowsItsLoss, 1.0, clients_per_step=2)
    torch.testing.assert_close(together, row_beside(FollowsItsLoss, 1.0))


def fit(module: Net, strategy: Any = None, **settings: Any) -> dict[str, float]:
    """Three clients, whose labels are 0, 1 and 2."""
    x, y = torch.randn(24, FEATURES), torch.arange(3.0).repeat_interleave(8).unsqueeze(1)
    data = FederatedDataset(TensorDataset(x, y), [range(8), range(8, 16), range(16, 24)])
    trainer = silent_trainer(strategy or FedAvgStrategy(num_clients=3), max_epochs=1, **settings)
    trainer.fit(module, DataLoader(data, BATCH))
    return {name: float(value) for name, value in trainer.callback_metrics.items()}


class LogsInHooks(Net):
    """Gradient norms are logged there; here the client's label."""

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        self.label = batch[1].mean()
        return super().training_step(batch, batch_idx)

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        self.log("start", batch[1].mean(), on_epoch=True)

    def on_after_backward(self) -> None:
        self.log("backward", self.label, on_epoch=True)

    def on_before_optimizer_step(self, optimizer: Any) -> None:
        self.log_dict({"step": self.label, "twice": 2 * self.label}, on_epoch=True)

    def on_train_batch_end(self, *_: Any) -> None:
        self.log("end", self.label)


def test_what_hooks_log_is_the_mean_over_clients() -> None:
    logged = fit(LogsInHooks())
    assert logged.pop("twice_epoch") == logged.pop("twice_step") == logged.pop("twice") == 2
    assert logged["end"] == 1 and len(logged) == 10 and set(logged.values()) == {1}


class InAList(Net):
    def __init__(self) -> None:
        super().__init__()
        self.heads = [nn.Linear(FEATURES, 1)]

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD([*self.parameters(), *self.heads[0].parameters()], lr=0.01)


class SecondOptimizer(Net):
    def configure_optimizers(self) -> Any:
        self.second = torch.optim.Adam(self.net[2].parameters())
        return super().configure_optimizers()


class Replaces(Net):
    def __init__(self) -> None:
        super().__init__()
        self.old = copy.deepcopy(self.net).requires_grad_(False)

    def on_train_batch_end(self, *_: Any) -> None:
        self.old = copy.deepcopy(self.net[:1]).requires_grad_(False)


class LeavesSomeOut(Net):
    def on_train_batch_start(self, batch: Any, batch_idx: int) -> int | None:
        return -1 if float(batch[1][0]) == 1 else None


@pytest.mark.parametrize(
    ("module", "message"),
    [
        (InAList, r"SGD trains a tensor of shape \[1, 4\] that is not a parameter of InAList"),
        (SecondOptimizer, "SecondOptimizer.second is an optimizer that configure_optimizers has not returned"),
        (Replaces, "Replaces replaced a submodule"),
        (LeavesSomeOut, "on_train_batch_start returns -1 for some clients only"),
    ],
)
def test_what_clients_would_share_is_refused(module: type[Net], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        fit(module())


@pytest.mark.parametrize(
    ("strategy", "optimizer", "says"),
    [
        (FedCMStrategy, lambda p: torch.optim.SGD(p, 0.1, momentum=0.9), r"SGD\(momentum=0.9\)"),
        (FedCMStrategy, torch.optim.Adam, "Adam"),
        (ScaffoldStrategy, torch.optim.Adam, "Adam. Use torch.optim.SGD with or without momentum"),
    ],
    ids=["FedCM with momentum", "FedCM with Adam", "SCAFFOLD with Adam"],
)
def test_algorithms_that_count_on_plain_steps_refuse_others(strategy: Any, optimizer: Any, says: str) -> None:
    with pytest.raises(ValueError, match=f"{strategy.__name__} requires (plain )?SGD steps, .* diverge with {says}"):
        fit(Net(optimizer), strategy(num_clients=3))
