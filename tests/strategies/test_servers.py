"""Servers that average equal their papers: NumPy equations here, all ways to train in check_algorithm."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from federations import Classifier, clients, loaders, silent_trainer
from lightning.pytorch import Callback, LightningModule, Trainer
from server_equations import rows
from single_fit import check_fit
from torch import Tensor, nn
from torch.optim import SGD
from torch.optim.lr_scheduler import ExponentialLR, ReduceLROnPlateau
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import (
    DiLoCoStrategy,
    FedAMDStrategy,
    FedAvgStrategy,
    FedDynStrategy,
    FedExPStrategy,
    FedHyperCLStrategy,
    FedHyperSLStrategy,
    FedHyperStrategy,
    FedLAMAStrategy,
    FedLDStrategy,
    FedLExStrategy,
    FedSMOOStrategy,
    FedVARPStrategy,
    MIFAStrategy,
    ScaffoldMStrategy,
    ScaffoldStrategy,
    ServerStrategy,
    UserLevelPrivacy,
)
from lightning_fed.strategies.layers.fedld import along_main_directions
from lightning_fed.strategies.layers.fedlex import guidance
from lightning_fed.testing import Problem
from lightning_fed.testing.problem import CLASSES, FEATURES, HIDDEN, LAYERS, SIZES
from lightning_fed.testing.training import train


def fedper(problem: Problem) -> np.ndarray:
    """Arivazhagan et al. 2019: the last layer stays with its client. Evaluated is the mean of what clients keep."""
    shared = LAYERS[0]
    x, own, models = problem.start[:shared], np.tile(problem.start[shared:], (problem.num_clients, 1)), []
    for round in range(problem.rounds):
        S = problem.cohort(round)
        y = np.stack([problem.local_sgd(np.concatenate([x, own[i]]), i, round) for i in S])
        x, own[S] = problem.weights(S) @ y[:, :shared], y[:, shared:]
        models.append(np.concatenate([x, own.mean(axis=0)]))
    return np.stack(models)


def diloco(problem: Problem, lr: float = 0.7, mu: float = 0.9, by_size: bool = False) -> np.ndarray:
    """Douillard et al. 2023, with plain SGD inside: Nesterov's momentum along the clients' mean change."""
    x, m, models = problem.start, 0 * problem.start, []
    for round in range(problem.rounds):
        S = problem.cohort(round)
        d = x - np.average([problem.local_sgd(x, i, round) for i in S], 0, problem.sizes[S] if by_size else None)
        m = mu * m + d
        x = x - lr * (d + mu * m)
        models.append(x)
    return np.stack(models)


def scheduled(problem: Problem) -> np.ndarray:
    """FedAvg with a server's rate that is halved each round, from 0.8."""
    x, models = problem.start, []
    for round in range(problem.rounds):
        S = problem.cohort(round)
        x = x + 0.8 * 0.5**round * (problem.weights(S) @ [problem.local_sgd(x, i, round) for i in S] - x)
        models.append(x)
    return np.stack(models)


def fedexp(problem: Problem, epsilon: float) -> np.ndarray:
    """Jhunjhunwala et al. 2023, Algorithm 1, by samples; the mean of the last two models."""
    x, models = problem.start, []
    for round in range(problem.rounds):
        S = problem.cohort(round)
        p, D = problem.weights(S), np.stack([problem.local_sgd(x, i, round) - x for i in S])
        eta_g = max(1, p @ (D**2).sum(axis=1) / (2 * (np.sum((p @ D) ** 2) + epsilon)))
        last, x = x, x + eta_g * p @ D
        models.append((x + last) / 2)
    return np.stack(models)


def fedhyper(problem: Problem, a: float = 0) -> np.ndarray:
    """Wang, Wang, Li 2024: the hypergradient of the server's rate."""
    x, last, models = problem.start, 0 * problem.start, []
    for round in range(problem.rounds):
        S = problem.cohort(round)
        D = problem.weights(S) @ [problem.local_sgd(x, i, round) for i in S] - x
        a = np.clip(a + D @ last, -0.8, 4)
        x, last = x + (1 + a) * D, D
        models.append(x)
    return np.stack(models)


def fedhyper_sl(problem: Problem, a: float = 0) -> np.ndarray:
    """The same for the rate of all clients, which the server sets."""
    x, last, models = problem.start, 0 * problem.start, []
    for round in range(problem.rounds):
        S = problem.cohort(round)
        factor = np.clip(1 + a, 0.1, 10)
        D = problem.weights(S) @ [problem.local_sgd(x, i, round, lambda g, _, f=factor: f * g) for i in S] - x
        a, x, last = a + D @ last, x + D, D
        models.append(x)
    return np.stack(models)


def fedhyper_cl(problem: Problem, first_b: float = 1) -> np.ndarray:
    """The same for the rate of one client, in each step, as in the published script."""
    x, D, models = problem.start, 0 * problem.start, []
    for round in range(problem.rounds):
        S, ys = problem.cohort(round), []
        for i in S:
            y, b, last = x, first_b, D
            for k, minibatch in enumerate(problem.minibatches(i, round)):
                u = -b * problem.rates * problem.gradient(y, minibatch)
                y = y + u
                if k > 0:
                    b, last = np.clip(b * min(1.1, 1 + u @ last + 0.1 * u @ D / len(S)), 0.1, 10), u
            ys.append(y)
        D = problem.weights(S) @ ys - x
        x = x + D
        models.append(x)
    return np.stack(models)


def fedld(problem: Problem) -> np.ndarray:
    """Zeng et al. 2024 as the authors' code has it: the first 80 % of directions, tensor by tensor."""
    x, models = problem.start, []
    ends = np.cumsum([HIDDEN * FEATURES, HIDDEN, CLASSES * HIDDEN])
    for round in range(problem.rounds):
        updates = np.stack([problem.local_sgd(x, i, round) - x for i in problem.cohort(round)])
        step = []
        for U in np.split(updates, ends, axis=1):
            directions, s, _ = np.linalg.svd(U @ U.T / len(U))
            W = (directions.T @ U)[: int(0.8 * len(U))]
            shares = (s / s.sum())[: len(W)] / np.linalg.norm(W, axis=1)
            turned = [np.linalg.norm(u) * (np.sign(W @ u) * shares) @ W for u in U]
            step.append(np.mean(turned if round else U, axis=0))
        x = x + np.concatenate(step)
        models.append(x)
    return np.stack(models)


def fedlex(problem: Problem) -> np.ndarray:
    """Internò et al. 2024; the first round explores, with the clients' weights in the mean."""
    x, G, models = problem.start, np.ones(len(problem.start)), []
    for round in range(problem.rounds):
        S = problem.cohort(round)
        ys = np.stack([problem.local_sgd(x, i, round, lambda g, _, G=G: G * g) for i in S])
        if round == 0:
            layers = np.split(problem.weights(S) @ (ys - x) ** 2, np.cumsum(SIZES_OF_LAYERS)[:-1])
            G = np.concatenate([(L - L.min()) / (L.max() - L.min()) for L in layers])
        else:
            x = problem.weights(S) @ ys
        models.append(x)
    return np.stack(models)


SIZES_OF_LAYERS = np.array([HIDDEN * FEATURES, HIDDEN, CLASSES * HIDDEN, CLASSES])


def fedlama(problem: Problem, often_sent: list[int] | None = None) -> np.ndarray:
    """Lee et al. 2023: phi is a round's number of phases; `often_sent` is told what travels in between."""
    x, models, tau, phi = problem.start, [], np.ones(len(SIZES_OF_LAYERS)), problem.phases
    for round in range(problem.rounds):
        S, now = problem.cohort(round), np.repeat(tau == 1, SIZES_OF_LAYERS)
        p, y = problem.weights(S), np.tile(x, (len(S), 1))
        for phase in range(phi):
            if phase > 0:
                y[:, now] = p @ y[:, now]
            y = np.stack([problem.local_sgd(y_k, k, round, phase=phase) for y_k, k in zip(y, S)])
        x = p @ y
        layers = np.split(p @ (y - x) ** 2, np.cumsum(SIZES_OF_LAYERS)[:-1])
        d = np.array([layer.sum() for layer in layers]) / tau
        tau = np.ones(len(d))
        for layer in np.argsort(d / SIZES_OF_LAYERS):
            tau[layer] = phi
            if d[tau == phi].sum() / d.sum() > 1 - SIZES_OF_LAYERS[tau == phi].sum() / len(x):
                break
        models.append(x)
        if often_sent is not None:
            often_sent.append(int(now.sum()))
    return np.stack(models)


def bytes_of_fedlama(problem: Problem, round: int) -> int:
    often_sent: list[int] = []
    fedlama(problem, often_sent)
    assert len({*often_sent}) > 1
    return 2 * len(problem.cohort(round)) * 8 * (len(problem.start) + (problem.phases - 1) * often_sent[round])


def last_updates(problem: Problem, mifa: bool) -> np.ndarray:
    """FedVARP (Jhunjhunwala et al. 2022) and MIFA (Gu et al. 2021)."""
    x, models = problem.start, []
    U = np.zeros((problem.num_clients, len(x)))
    for round in range(problem.rounds):
        S = problem.cohort(round)
        new = np.stack([problem.local_sgd(x, i, round) - x for i in S])
        step = U.mean(axis=0) + np.mean(new - U[S], axis=0)
        U[S] = new
        x = x + (U.mean(axis=0) if mifa else step)
        models.append(x)
    return np.stack(models)


CASES = [
    pytest.param(
        lambda **f: FedAvgStrategy(own_parameters="second.*", **f),
        fedper,
        lambda p, round: 2 * len(p.cohort(round)) * 8 * LAYERS[0],
        id="fedper",
    ),
    pytest.param(lambda **f: FedExPStrategy(eps=0.01, **f), lambda p: fedexp(p, 0.01), rows(2), id="fedexp"),
    pytest.param(lambda **f: FedVARPStrategy(**f), lambda p: last_updates(p, mifa=False), rows(2), id="fedvarp"),
    pytest.param(lambda **f: MIFAStrategy(**f), lambda p: last_updates(p, mifa=True), rows(2), id="mifa"),
    pytest.param(lambda **f: DiLoCoStrategy(local_steps=3, **f), diloco, rows(2), id="diloco"),
    pytest.param(lambda **f: FedLAMAStrategy(3, **f), fedlama, bytes_of_fedlama, id="fedlama"),
    pytest.param(lambda **f: FedLDStrategy(**f), fedld, rows(2), id="fedld"),
    pytest.param(lambda **f: FedLExStrategy(**f), fedlex, rows(3), id="fedlex"),
    pytest.param(lambda **f: FedHyperStrategy(**f), fedhyper, rows(2), id="fedhyper"),
    pytest.param(lambda **f: FedHyperSLStrategy(**f), fedhyper_sl, rows(2), id="fedhyper-sl"),
    pytest.param(lambda **f: FedHyperCLStrategy(local_steps=5, **f), fedhyper_cl, rows(3), id="fedhyper-cl"),
    pytest.param(
        lambda **f: FedAvgStrategy(
            server_optimizer=partial(SGD, lr=0.8), server_scheduler=partial(ExponentialLR, gamma=0.5), **f
        ),
        scheduled,
        rows(2),
        id="scheduled",
    ),
]


@pytest.mark.parametrize(("make", "equations", "bytes_per_round"), CASES)
def test_the_algorithm_is_the_papers(make, equations, bytes_per_round, check_algorithm) -> None:
    print(check_algorithm(make, equations, bytes_per_round))


@pytest.mark.filterwarnings("ignore:.*are not finite and restart")
@pytest.mark.parametrize(
    ("make", "mean", "own"),
    [
        (FedVARPStrategy, "u", "u_i"),
        (MIFAStrategy, "u", "u_i"),
        (ScaffoldStrategy, "c", "c_i"),
        (ScaffoldMStrategy, "c", "c_i"),
        (FedDynStrategy, "h", "h_i"),
        (FedSMOOStrategy, "h", "h_i"),
        (FedAMDStrategy, "G", "V_i"),
    ],
)
def test_a_dropped_client_leaves_its_share_in_the_mean(make: type[ServerStrategy], mean: str, own: str) -> None:
    class Spoil(Callback):
        def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
            if trainer.current_epoch == 2:
                trainer.strategy.bank.rows.matrix[1] = torch.nan

    strategy = make(num_clients=3, evaluate="both", on_nonfinite="drop")
    silent_trainer(strategy, max_epochs=4, callbacks=[Spoil()]).fit(Classifier(norm=False), *loaders(clients(3)))
    expected = getattr(strategy, own).mean(dim=0)
    assert expected.abs().max() > 1e-2
    torch.testing.assert_close(getattr(strategy, mean), expected, rtol=0, atol=1e-6)


def test_fedexp_never_steps_less_far_than_fedavg() -> None:
    """A large eps puts the ratio far below 1."""
    strategies = FedExPStrategy(eps=1e3, num_clients=len(SIZES), seed=0), FedAvgStrategy(num_clients=len(SIZES), seed=0)
    for strategy in strategies:
        train(strategy, (0.3, 0.3))
    torch.testing.assert_close(strategies[0].x, strategies[1].x, rtol=0, atol=1e-12)


@pytest.mark.parametrize("make", [FedExPStrategy, FedLAMAStrategy, FedLDStrategy, FedLExStrategy])
def test_what_looks_at_single_updates_is_not_private(make: type[ServerStrategy]) -> None:
    with pytest.raises(ValueError, match=f"privacy=.*{make.__name__}: use FedAvgStrategy"):
        make(weighting="uniform", privacy=UserLevelPrivacy(clip=1.0, noise_multiplier=1.0, delta=1e-5))


def test_weights_along_main_directions_have_the_known_digits() -> None:
    updates = np.array([(1, 0, 0), (0.6, 0.8, 0), (-0.2, 0.5, 0.3), (1, 1, 0), (0, 0, -0.5)])
    update = along_main_directions(updates @ updates.T) @ updates
    np.testing.assert_allclose(update, (0.380576, 0.388672, 0.009979), rtol=0, atol=6e-7)


def test_guidance_has_the_known_digits() -> None:
    explored = torch.tensor([[(0.1, 0.4), (0, 0.2)], [(0.3, -0.4), (0.1, -0.1)], [(-0.2, 0.2), (0, 0.3)]])
    L = torch.cat([explored.square().mean(dim=0).flatten(), torch.tensor([0.2])])
    torch.testing.assert_close(guidance(L, [4, 1]), torch.tensor([0.371429, 1, 0, 0.371429, 1]), rtol=0, atol=1e-6)


class OneMoves(LightningModule):
    """One weight in bfloat16; a client's step changes it by its sample."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(1))

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        return (self.weight * batch[0]).sum()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=1.0)


def test_outer_updates_add_up_that_bfloat16_cannot_hold() -> None:
    """One client in 16 moves by the smallest step below 1, 2^-8; so the mean moves by 2^-12, 0.0002."""
    strategy = DiLoCoStrategy(local_steps=1, num_clients=16)
    data = DataLoader(TensorDataset(torch.tensor([2.0**-8] + 15 * [0.0])))
    silent_trainer(strategy, max_epochs=10, precision="bf16-true").fit(OneMoves(), data)
    x, m = 1.0, 0.0
    for _ in range(10):
        m = 0.9 * m + 2.0**-12
        x -= 0.7 * (2.0**-12 + 0.9 * m)
    assert strategy.bank.rows.matrix.dtype == torch.bfloat16
    assert 1 - x > 0.006 and strategy.x.item() == pytest.approx(x, abs=1e-6)


def test_a_schedule_that_a_server_cannot_follow_is_refused() -> None:
    with pytest.raises(ValueError, match=r"server_scheduler=ReduceLROnPlateau .* server_optimizer"):
        FedAvgStrategy(server_scheduler=ReduceLROnPlateau)
    strategy = FedAvgStrategy(num_clients=2, server_optimizer=SGD, server_scheduler=ReduceLROnPlateau)
    with pytest.raises(ValueError, match="ReduceLROnPlateau monitors a metric"):
        silent_trainer(strategy, max_epochs=1).fit(Classifier(), *loaders(clients(2)))


@pytest.mark.parametrize("mu", [0.0, 0.6])
def test_diloco_with_other_outer_settings(mu: float) -> None:
    options = {"local_steps": 2, "outer_lr": 0.4, "outer_momentum": mu, "weighting": "samples"}
    check_fit(DiLoCoStrategy, partial(diloco, lr=0.4, mu=mu, by_size=True), **options)


@pytest.mark.parametrize("a", [-20.0, 20.0])
@pytest.mark.parametrize(("kind", "equations"), [(FedHyperStrategy, fedhyper), (FedHyperSLStrategy, fedhyper_sl)])
def test_fedhyper_bounds_its_rate(kind: Any, equations: Any, a: float) -> None:
    class OutOfBounds(kind):
        def initial_state(self, name: str, zeros: Tensor) -> Any:
            return a if name == "a" else zeros

    check_fit(OutOfBounds, partial(equations, a=a), rates=(0.03, 0.03), cohort_size=3)


@pytest.mark.parametrize("b", [0.05, 20.0])
def test_fedhyper_bounds_the_rate_of_each_client(b: float) -> None:
    class OutOfBounds(FedHyperCLStrategy):
        def start_round(self, *arguments: Any) -> None:
            super().start_round(*arguments)
            self.b *= b

    check_fit(OutOfBounds, partial(fedhyper_cl, first_b=b), rates=(0.03, 0.03), cohort_size=3, local_steps=3)


def test_main_directions_of_one_update_and_of_zero_updates() -> None:
    assert along_main_directions(np.array([[9.0]])) == pytest.approx([1])
    assert along_main_directions(np.zeros((2, 2))).tolist() == [0, 0]
