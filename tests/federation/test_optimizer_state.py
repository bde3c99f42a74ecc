"""Each client's optimizer is its own, also what an optimizer keeps in its parameter groups: its count of steps."""

from __future__ import annotations

from collections import Counter
from copy import deepcopy
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import numpy as np
import pytest
import timm.optim
import torch
from federations import FastClassifier, all_rows, clients, loaders, silent_trainer
from marks import ignore_checkpoint_notices
from pytorch_optimizer import SPAM, TRAC, AdEMAMix, Lookahead

from lightning_fed import EControlStrategy, FedAvgStrategy, GossipStrategy
from lightning_fed.compression import Identity
from lightning_fed.federation.strategy import FederatedStrategy

pytestmark = ignore_checkpoint_notices


class Chosen(FastClassifier):
    """The classifier with an optimizer of the test's choice."""

    make: Any = None

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return self.make(self.parameters(), lr=0.01)


class Counts(pl.Callback):
    """How many steps each client has taken, in each round, and what its optimizer says of it at the end of one."""

    def __init__(self) -> None:
        self.done: Counter[tuple[int, int]] = Counter()
        self.counted: dict[tuple[int, int], int] = {}

    def on_before_optimizer_step(self, trainer: Any, *_: Any) -> None:
        self.done[trainer.strategy.round, trainer.strategy.bank.bound] += 1

    def on_before_zero_grad(self, trainer: Any, pl_module: Any, optimizer: Any) -> None:
        strategy = trainer.strategy
        self.counted[strategy.round, strategy.bank.bound] = int(optimizer.param_groups[0].get("step", 0))


def fit(strategy: FederatedStrategy, make: Any, seed: int = 0, **trainer: Any) -> Counts:
    counts = Counts()
    pl.seed_everything(seed, verbose=False)
    resume = trainer.pop("ckpt_path", None)
    trainer_ = silent_trainer(strategy, max_epochs=3, callbacks=[counts, *trainer.pop("callbacks", [])], **trainer)
    module = Chosen(norm=False)
    module.make = make
    trainer_.fit(module, *loaders(clients(4)), ckpt_path=resume)
    return counts


@pytest.mark.parametrize("make", [AdEMAMix, timm.optim.Lamb])
@pytest.mark.parametrize("policy", ["keep", "reset"])
def test_a_client_counts_its_own_steps(make: Any, policy: Any) -> None:
    counts = fit(FedAvgStrategy(num_clients=4, optimizer_state=policy), make)
    assert len(set(counts.done.values())) > 1  # clients have shards of different sizes
    for (round, client), counted in counts.counted.items():
        earlier = sum(counts.done[before, client] for before in range(round)) if policy == "keep" else 0
        assert counted == earlier + counts.done[round, client] - 1  # read just before the last step of the round


class SaveAfter(pl.Callback):
    """Saves a checkpoint in the middle of the second round."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        if (trainer.strategy.round, trainer.strategy.joint_index) == (1, 2):
            trainer.save_checkpoint(self.path)


@pytest.mark.parametrize(
    ("kind", "make", "settings"),
    [
        (GossipStrategy, timm.optim.Lamb, {"optimizer_state": "keep"}),  # counts in a tensor, in place
        (GossipStrategy, AdEMAMix, {"optimizer_state": "keep"}),
        (FedAvgStrategy, AdEMAMix, {}),  # the next round counts from 0
        (EControlStrategy, AdEMAMix, {"compressor": Identity(), "rounds_per_epoch": 4}),
    ],
)
def test_counts_are_saved_and_resumed(kind: Any, make: Any, settings: Any, tmp_path: Path) -> None:
    path = tmp_path / "middle.ckpt"
    whole, resumed = kind(num_clients=4, **settings), kind(num_clients=4, **settings)
    if kind is EControlStrategy:
        fit(whole, make, enable_checkpointing=True, callbacks=[pl.callbacks.ModelCheckpoint(tmp_path, "middle")])
    else:
        fit(whole, make, callbacks=[SaveAfter(path)])
    fit(resumed, make, seed=1, ckpt_path=path)
    np.testing.assert_array_equal(all_rows(resumed), all_rows(whole))
    for client in range(4):
        (of_whole,), (of_resumed,) = (strategy.bank.training.of(client) for strategy in (whole, resumed))
        assert str(of_whole["added to param_groups"]) == str(of_resumed["added to param_groups"])


class Spy(pl.Callback):
    """With which weights each client begins a round, and which ones Lookahead goes back to."""

    def __init__(self) -> None:
        self.seen: dict[tuple[int, int], tuple[torch.Tensor, torch.Tensor]] = {}

    def on_before_optimizer_step(self, trainer: Any, pl_module: Any, optimizer: Any) -> None:
        slow = [optimizer.state[parameter]["slow_params"] for parameter in pl_module.parameters()]
        both = tuple(torch.cat([value.detach().flatten() for value in of]) for of in (slow, pl_module.parameters()))
        self.seen.setdefault((trainer.strategy.round, trainer.strategy.bank.bound), both)


def lookahead(parameters: Any, lr: float) -> Lookahead:
    return Lookahead(torch.optim.AdamW(parameters, lr), k=2)


def test_weights_that_an_optimizer_goes_back_to_are_those_of_the_round() -> None:
    spy = Spy()
    fit(FedAvgStrategy(num_clients=4), lookahead, callbacks=[spy])
    assert len(spy.seen) == 3 * 4
    for slow, weights in spy.seen.values():
        assert torch.equal(slow, weights)


def trac(parameters: Any, lr: float) -> TRAC:
    """Has parameters as keys inside of ``state["trac"]``."""
    return TRAC(torch.optim.SGD(parameters, lr), num_coefs=8)


@pytest.mark.parametrize(("make", "policy"), [(lookahead, "keep"), (lookahead, "reset"), (trac, "reset")])
def test_an_optimizer_around_another_one_is_resumed(make: Any, policy: Any, tmp_path: Path) -> None:
    whole, resumed = (FedAvgStrategy(num_clients=4, optimizer_state=policy) for _ in range(2))
    fit(whole, make, callbacks=[SaveAfter(tmp_path / "middle.ckpt")])
    fit(resumed, make, seed=1, ckpt_path=tmp_path / "middle.ckpt")
    np.testing.assert_array_equal(all_rows(resumed), all_rows(whole))


def test_replicas_of_one_model_count_its_steps() -> None:
    strategy = EControlStrategy(Identity(), num_clients=4, rounds_per_epoch=4)
    counts = fit(strategy, AdEMAMix)
    assert strategy.bank.training.of(0)[0]["added to param_groups"] == {0: {"step": 12}}
    assert max(counts.counted.values()) == 11


@pytest.mark.parametrize(
    ("make", "precision"),
    [(timm.optim.AdaBelief, "bf16-true"), (timm.optim.AdafactorBigVision, "32-true"), (SPAM, "32-true")],
)
def test_state_of_another_dtype_than_the_weights_is_resumed(make: Any, precision: str, tmp_path: Path) -> None:
    whole, resumed = (FedAvgStrategy(num_clients=4, optimizer_state="keep") for _ in range(2))
    fit(whole, make, precision=precision, callbacks=[SaveAfter(tmp_path / "middle.ckpt")])
    fit(resumed, make, precision=precision, ckpt_path=tmp_path / "middle.ckpt")
    torch.testing.assert_close(resumed.bank.rows.matrix, whole.bank.rows.matrix, rtol=0, atol=0)


def test_resumed_state_follows_a_change_of_precision(tmp_path: Path) -> None:
    first, resumed = (FedAvgStrategy(num_clients=4, optimizer_state="keep") for _ in range(2))
    fit(first, torch.optim.Adam, callbacks=[SaveAfter(tmp_path / "middle.ckpt")])
    fit(resumed, torch.optim.Adam, precision="64-true", ckpt_path=tmp_path / "middle.ckpt")
    assert {entries["exp_avg"].dtype for entries in resumed.bank.training.of(0)[0].values()} == {torch.float64}


class Accumulating(torch.optim.Optimizer):
    """Adds 1 to a count with each step, in place if the count is a tensor."""

    def __init__(self, parameters: Any, lr: Any, where: str, start: Any, key: str = "count") -> None:
        super().__init__(parameters, {"lr": lr, key: start})
        self.where, self.key, self.count = where, key, 0

    def store(self) -> Any:
        stores = {"group": self.param_groups[0], "defaults": self.defaults, "attribute": vars(self)}
        return stores.get(self.where, self.state)

    def step(self, closure: Any = None) -> None:
        if closure is not None:
            closure()
        self.store().setdefault(self.key, 0)
        self.store()[self.key] += 1


def assert_counts_per_client(*settings: Any, wrap: Any = lambda inner: inner) -> None:
    def make(parameters: Any, lr: float) -> Any:
        return wrap(Accumulating(parameters, lr, *deepcopy(settings)))

    def check(trainer: Any, *_: Any) -> None:
        inner = trainer.strategy.bank.training.optimizers[-1]
        assert inner.store().get(inner.key, 0) == trainer.strategy.joint_index

    fit(FedAvgStrategy(num_clients=4), make, callbacks=[pl.callbacks.LambdaCallback(on_before_optimizer_step=check)])


@pytest.mark.parametrize(("where", "key"), [("group", "count"), ("group", "lr"), ("defaults", "count")])
def test_what_a_step_writes_in_place_is_each_clients_own(where: str, key: str) -> None:
    assert_counts_per_client(where, torch.zeros(()), key)


class Combined(torch.optim.Optimizer):
    def __init__(self, *optimizers: Any) -> None:
        super().__init__([group for each in optimizers for group in each.param_groups], {})
        self.optimizers = optimizers

    def step(self, closure: Any = None) -> None:
        closure()
        for each in self.optimizers:
            each.step()


@pytest.mark.parametrize(("where", "wrap"), [("attribute", Lookahead), ("defaults", Lookahead), ("state", Combined)])
def test_an_inner_optimizer_is_each_clients_own(where: str, wrap: Any) -> None:
    assert_counts_per_client(where, 0, wrap=wrap)


class Stateless(torch.optim.Optimizer):
    def __init__(self, inner):
        self.inner, self.param_groups = inner, inner.param_groups

    def step(self):
        self.inner.step()


def test_a_listed_wrapper_needs_no_state():
    assert_counts_per_client("state", 0, wrap=lambda inner: Combined(Stateless(inner)))
