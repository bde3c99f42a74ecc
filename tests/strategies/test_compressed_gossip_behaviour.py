"""Compressed gossip on quadratics on a ring, what it preserves, steps that are left out, bad input."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import FastClassifier, clients, loaders, silent_trainer
from paper_problem import (
    SEED,
    quiet_trainer,
)
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import BEERStrategy, CDProxSGTStrategy, ChocoStrategy, DProxSGTStrategy, DSGTStrategy, GossipStrategy
from lightning_fed.callbacks import FederationMonitor
from lightning_fed.compression import Compressor, Identity, Layer, Quantize, RandK, ScaledSign, TopK
from lightning_fed.federation.exchange.compressed_channel import CompressedChannel
from lightning_fed.federation.exchange.loopback import LoopbackExchange
from lightning_fed.federation.exchange.public_copies import PublicCopies
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.federation.plan.participation import UniformSample
from lightning_fed.proximal import L1Norm
from lightning_fed.strategies.gossip.compressed import CompressedGossipStrategy
from lightning_fed.strategies.gossip.tracking import Trackers, TrackingStrategy
from lightning_fed.topology import Star

# --------------------------------------------------------------------------------------------------- the ring test

DRAW = np.random.default_rng(0)
CURVATURES = torch.from_numpy(np.stack([DRAW.uniform(0.5, 2, 10) for _ in range(8)]))
MINIMA = torch.from_numpy(np.stack([3 * DRAW.normal(size=10) for _ in range(8)]))
BEST = (CURVATURES * MINIMA).sum(dim=0) / CURVATURES.sum(dim=0)
RING = sum(np.roll(np.eye(8), shift, axis=1) for shift in (-1, 0, 1)) / 3


def copies(number: int, compressor: Compressor | None = None, dtype: torch.dtype = torch.float64) -> PublicCopies:
    start = torch.zeros(8, 10, dtype=dtype)
    layers = [Layer("first", torch.Size([6])), Layer("second", torch.Size([4]))]
    return PublicCopies(CompressedChannel(compressor or TopK(0.3), layers, start, SEED, number), RING, start)


STRATEGIES: dict[str, type[GossipStrategy]] = {
    "average": GossipStrategy,
    "choco": ChocoStrategy,
    "dsgt": DSGTStrategy,
    "cdproxsgt": CDProxSGTStrategy,
    "beer": BEERStrategy,
}


def make(name: str, **settings: Any) -> GossipStrategy:
    if issubclass(STRATEGIES[name], CompressedGossipStrategy):
        settings = {"compressor": TopK(0.3), "gamma": 0.5, **settings}
    return STRATEGIES[name](local_steps=1, **settings)


def on_the_ring(name: str, gamma: float = 0.5, dtype: torch.dtype = torch.float64) -> Any:
    """A strategy that no Trainer has set up."""
    strategy: Any = make(name)
    strategy.weights = lambda step: RING
    strategy.gamma, strategy.trackers = gamma, Trackers(torch.zeros(8, 10, dtype=dtype))
    strategy.x_hat, strategy.y_hat = (copies(number, dtype=dtype) for number in (0, 1))
    return strategy


def descend(
    strategy: Any, eta: float, steps: int, dtype: torch.dtype = torch.float64, stop_above: float | None = None
) -> Tensor:
    """On ``f_i(x) = (x - b_i)^T A_i (x - b_i) / 2`` from 0; all clients' models."""
    exchange, X = LoopbackExchange(Layout(8)), torch.zeros(8, 10, dtype=dtype)
    curvatures, minima = CURVATURES.to(dtype), MINIMA.to(dtype)
    for t in range(steps):
        direction = curvatures * (X - minima)
        if isinstance(strategy, TrackingStrategy):
            strategy.track(direction, exchange, t)
            direction = strategy.trackers.y
        X -= eta * direction
        strategy.gossip(X, exchange, t)
        if stop_above is not None and error_of(X) > stop_above:
            break
    return X


def error_of(X: Tensor) -> float:
    """``||X - 1 x*^T||_F / sqrt(8)``."""
    return float((X.double() - BEST).norm()) / 8**0.5


def test_adapt_then_combine_stays_away_from_the_minimum() -> None:
    assert error_of(descend(on_the_ring("average"), 0.1, 3000)) == pytest.approx(0.9789, abs=5e-5)


def test_tracked_gradients_reach_the_minimum() -> None:
    assert error_of(descend(on_the_ring("dsgt"), 0.1, 3000)) < 1e-14


@pytest.mark.integration
@pytest.mark.parametrize(
    ("gamma", "error"),
    [
        (0.8, 0.342),
        (0.5, 0.572),
        (0.3, 0.934),
        (0.1, 2.15),
    ],
)
def test_choco_stays_away_the_farther_the_less_it_mixes(gamma: float, error: float) -> None:
    """The bias of CHOCO does not vanish with time: 700 steps reach the digits of 6,000."""
    assert error_of(descend(on_the_ring("choco", gamma), 0.02, 700)) == pytest.approx(error, rel=2e-3)


@pytest.mark.slow
def test_choco_blows_up_if_it_mixes_at_full_rate() -> None:
    """The unstable part grows out of rounding, so that nothing shows for thousands of steps."""
    assert error_of(descend(on_the_ring("choco", 1.0), 0.02, 6000, stop_above=1000)) > 1000


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "gamma", "steps"),
    [("beer", 0.8, 2000), ("beer", 0.5, 2000), ("beer", 0.3, 2000), ("beer", 0.1, 6000), ("cdproxsgt", 0.5, 2000)],
)
def test_compressed_trackers_reach_the_minimum(name: str, gamma: float, steps: int) -> None:
    """But for rounding: sums of messages that are kept for thousands of steps cost three digits."""
    assert error_of(descend(on_the_ring(name, gamma), 0.02, steps)) < 1e-10


@pytest.mark.slow
@pytest.mark.parametrize("name", ["beer", "cdproxsgt"])
def test_compressed_trackers_blow_up_if_they_mix_at_full_rate(name: str) -> None:
    assert error_of(descend(on_the_ring(name, 1.0), 0.02, 4000, stop_above=1000)) > 1000


class RingQuadratic(pl.LightningModule):
    """The same problem as a user would write it: the one sample of each client is its (A_i, b_i)."""

    def __init__(self, eta: float = 0.02) -> None:
        super().__init__()
        self.eta = eta
        self.x = torch.nn.ParameterList([torch.zeros(6, dtype=torch.float64), torch.zeros(4, dtype=torch.float64)])

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        curvatures, minima = batch[0][0], batch[1][0]
        return (curvatures * (torch.cat(list(self.x)) - minima) ** 2).sum() / 2

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=self.eta)


def ring_loader() -> DataLoader[Any]:
    dataset = TensorDataset(CURVATURES, MINIMA)
    dataset.client_indices = [np.array([client]) for client in range(8)]  # type: ignore[attr-defined]
    return DataLoader(dataset, batch_size=1)


@pytest.mark.integration
@pytest.mark.parametrize("name", STRATEGIES)
def test_the_trainer_makes_the_same_steps(name: str) -> None:
    strategy = make(name, num_clients=8, rounds_per_epoch=60)
    quiet_trainer(1, strategy=strategy).fit(RingQuadratic(), ring_loader())
    expected = descend(on_the_ring(name, 0.5), 0.02, 60)
    torch.testing.assert_close(strategy.bank.rows.matrix, expected, rtol=0, atol=1e-13)


# ------------------------------------------------------------------------------------------------------- invariants


COMPRESSORS = [TopK(0.3), TopK(0.3, "layer"), RandK(0.3), ScaledSign(), Quantize(4), Identity()]


@pytest.mark.parametrize(
    ("compressor", "gamma"), [*zip(COMPRESSORS, [0.1] * 6), *zip(COMPRESSORS, [0.7, 1.0] * 3)], ids=repr
)
def test_gossip_of_compressed_differences_preserves_the_mean(compressor: Compressor, gamma: float) -> None:
    exchange, x_hat = LoopbackExchange(Layout(8)), copies(0, compressor)
    X = torch.randn(8, 10, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    mean, spread = X.mean(dim=0), (X - X.mean(dim=0)).norm()
    for step in range(40):
        x_hat.publish(X, exchange, step)
        x_hat.mix_(X, gamma)
        pull = torch.from_numpy(RING) @ x_hat.copies - x_hat.copies
        torch.testing.assert_close(x_hat.pull, pull, rtol=1e-12, atol=1e-13)
        torch.testing.assert_close(X.mean(dim=0), mean, rtol=1e-12, atol=1e-12)
    if gamma == 0.1:
        assert (X - mean).norm() < 0.9 * spread


@pytest.mark.integration
@pytest.mark.parametrize("name", ["beer", "cdproxsgt"])
def test_the_mean_tracker_stays_the_mean_gradient_in_float32(name: str) -> None:
    """Rounding must not pile up: float64 is 1e-4 away from the minimum after 700 steps, and float32 can be."""
    strategy = on_the_ring(name, 0.5, torch.float32)
    X = descend(strategy, 0.02, 700, torch.float32)
    drift = (strategy.trackers.y - strategy.trackers.g).double().mean(dim=0).norm()
    assert drift < 1e-5
    assert error_of(X) < 1e-4


# ---------------------------------------------------------------------------------- gradients that are not finite


class BadQuadratic(RingQuadratic):
    """Client 3's loss is not a number in one round."""

    def __init__(self, round: int) -> None:
        super().__init__()
        self.round = round

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        strategy = self.trainer.strategy
        loss = super().training_step(batch, batch_idx)
        return loss * torch.nan if (strategy.round, strategy.bank.bound) == (self.round, 3) else loss


@pytest.mark.parametrize("round", [0, 7])
@pytest.mark.parametrize("name", ["dsgt", "cdproxsgt", "beer"])
def test_all_clients_leave_out_a_step_with_a_gradient_that_is_not_finite(name: str, round: int) -> None:
    """As if the step had not been: the others are the same steps, one later."""
    strategy = make(name, num_clients=8, rounds_per_epoch=21)
    trainer = quiet_trainer(1, strategy=strategy, callbacks=[FederationMonitor(plots=False)])
    with pytest.warns(UserWarning, match=f"round {round}: a gradient is not finite, so all clients skip this step"):
        trainer.fit(BadQuadratic(round), ring_loader())
    expected = descend(on_the_ring(name, 0.5), 0.02, 20)
    torch.testing.assert_close(strategy.bank.rows.matrix, expected, rtol=0, atol=1e-13)
    assert float(trainer.callback_metrics["fed/skipped_steps"]) == 1


class BadFeatures(FastClassifier):
    """Features of client 1 are not a number in round 2, and so is what its BatchNorm makes of them."""

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        strategy, (features, labels) = self.trainer.strategy, batch
        if (strategy.round, strategy.bank.bound) == (2, 1):
            features = features * torch.nan
        return super().training_step((features, labels), batch_idx)


@pytest.mark.parametrize("float_buffers", ["mix", "local"])
def test_statistics_of_a_step_that_is_left_out_are_forgotten(float_buffers: Any) -> None:
    strategy = DSGTStrategy(num_clients=4, rounds_per_epoch=6, float_buffers=float_buffers)
    trainer = silent_trainer(strategy, max_epochs=1)
    with pytest.warns(UserWarning, match="not finite"):
        trainer.fit(BadFeatures(), *loaders(clients(4)))
    assert torch.isfinite(strategy.bank.buffers.matrix).all() and torch.isfinite(strategy.bank.rows.matrix).all()
    assert torch.isfinite(trainer.callback_metrics["val/loss"])


# --------------------------------------------------------------------------------------------------- half precision


@pytest.mark.parametrize("name", ["choco", "dsgt", "cdproxsgt", "beer"])
def test_rows_of_half_precision_keep_float32_copies(name: str, caplog: pytest.LogCaptureFixture) -> None:
    strategy = make(name, num_clients=4, rounds_per_epoch=1)
    with caplog.at_level("INFO"):
        silent_trainer(strategy, precision="bf16-true").fit(FastClassifier(), *loaders(clients(4)))
    assert caplog.text.count("keeps copies and trackers in float32") == 1
    assert strategy.bank.rows.matrix.dtype == torch.bfloat16
    assert all(matrix.dtype.itemsize >= 4 for matrix in strategy.federation.state.of_clients().values())


# -------------------------------------------------------------------------------------------------------- bad input


@pytest.mark.parametrize(
    ("refused", "expected"),
    [
        (partial(ChocoStrategy, start="random"), r"start='random' is not one of \('zero', 'model'\)"),
        (partial(ChocoStrategy, gamma=0.0), "gamma=0.0 must be above 0 and at most 1"),
        (partial(ChocoStrategy, gamma=1.5), "gamma=1.5 must be above 0 and at most 1"),
        (partial(ChocoStrategy, gamma=float("nan")), "gamma=nan must be a finite number"),
        (
            partial(ChocoStrategy, compressor=RandK(0.1, unbiased=True)),
            r"compressor=RandK\(ratio=0.1.*unbiased=True\).*leave out the scaling \(unbiased=False\)",
        ),
        (
            partial(BEERStrategy, proximal=L1Norm(0.1)),
            r"proximal=L1Norm\(weight=0.1\) requires .* BEERStrategy: use CDProxSGTStrategy",
        ),
        (
            partial(DSGTStrategy, local_steps=None),
            "DSGTStrategy requires one local step .* local_steps=None.*set local_steps=1",
        ),
        (partial(DProxSGTStrategy, local_steps=2), "DProxSGTStrategy requires .* local_steps=2: set local_steps=1"),
        (partial(DSGTStrategy, gossip_steps=2), "DSGTStrategy requires .* gossip_steps=2: set gossip_steps=1"),
        (
            partial(ChocoStrategy, participation=UniformSample(2)),
            r"ChocoStrategy requires .* participation=UniformSample: use full participation \(participation=None",
        ),
        (
            partial(DSGTStrategy, participation=UniformSample(2)),
            "DSGTStrategy requires .* participation=UniformSample:",
        ),
        (
            partial(ChocoStrategy, on_peer_loss="drop"),
            "ChocoStrategy requires all ranks to stay alive .*neighbors keep copies.*use on_peer_loss='raise'",
        ),
        (partial(DSGTStrategy, on_peer_loss="drop"), "DSGTStrategy requires all ranks to stay alive .*use on_peer"),
    ],
)
def test_settings_that_are_refused(refused: Callable[[], GossipStrategy], expected: str) -> None:
    with pytest.raises(ValueError, match=expected):
        refused()


def test_a_regularizer_of_negative_weight() -> None:
    with pytest.raises(ValueError, match=r"weight=-0.1 must be in \[0, inf\)"):
        L1Norm(-0.1)
    with pytest.raises(ValueError, match="weight=nan must be a number in"):
        L1Norm(float("nan"))


class ByHand(FastClassifier):
    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False


def refusal(strategy: GossipStrategy, module: Any = None, **fit: Any) -> str:
    trainer = silent_trainer(strategy)
    with pytest.raises(ValueError) as error:
        trainer.fit(module or FastClassifier(), *loaders(clients(4)), **fit)
    assert trainer.global_step == 0
    return str(error.value)


def test_compression_on_a_topology_that_changes() -> None:
    message = refusal(ChocoStrategy("one-peer-exponential", num_clients=4))
    assert "topology=OnePeerExponential changes from round to round" in message
    assert "Use a static topology" in message


def test_manual_optimization_that_never_steps() -> None:
    message = refusal(DSGTStrategy(num_clients=4), ByHand())
    assert "ByHand.training_step has taken 0" in message


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> str:
    path = tmp_path_factory.mktemp("saved") / "saved.ckpt"
    trainer = silent_trainer(ChocoStrategy(num_clients=4), max_epochs=1)
    trainer.fit(FastClassifier(), *loaders(clients(4)))
    trainer.save_checkpoint(path)
    return str(path)


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (partial(ChocoStrategy, compressor=TopK(0.2)), "compressor=None, but this run has"),
        (BEERStrategy, "algorithm='ChocoStrategy', but this run has 'BEERStrategy'"),
        (partial(ChocoStrategy, Star()), "topology"),  # the sum of what neighbours have sent is that of a ring
    ],
    ids=["compressor", "algorithm", "topology"],
)
def test_resuming_with_other_settings(make: Callable[..., GossipStrategy], expected: str, saved: str) -> None:
    message = refusal(make(num_clients=4), ckpt_path=saved)
    assert expected in message and Path(saved).name in message
    assert "resume with the settings of the run that saved it" in message
