"""Servers that do not wait equal their papers: NumPy equations with an event queue, all ways to train.

Symbols as in the papers; tau_i is the time that client i takes, s the versions that were made meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from heapq import heapify, heappop, heappush
from typing import Any

import numpy as np
import pytest
import torch
from four_quadratics import fit
from lightning.pytorch import Trainer
from server_equations import clipped, rows
from single_fit import check_fit
from strategies.test_four_clients import A, B, Quadratic
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import (
    IDA,
    AsynchronousStrategy,
    FedASMUStrategy,
    FedAsyncStrategy,
    FedAU,
    FedBuffStrategy,
    FedCompassStrategy,
    FedFixStrategy,
    VirtualClock,
)
from lightning_fed.attacks import SignFlip
from lightning_fed.federation.plan.virtual_clock import Distribution
from lightning_fed.strategies.asynchronous.compass import Compass
from lightning_fed.strategies.asynchronous.timeline import Halves, Timeline
from lightning_fed.testing import Problem
from lightning_fed.testing.problem import BATCH, ReferenceModel

SECONDS_PER_STEP = np.array([0.5, 0.7, 1.1, 0.3, 0.9, 2.0])


class Speeds(Distribution):
    """Given values, in the order of the clients."""

    def __init__(self, *values: float) -> None:
        self.values = values

    def draw(self, generator: np.random.Generator, size: int) -> np.ndarray:
        return np.array(self.values)


def clock(*seconds_per_step: float, latency: float = 0.0) -> VirtualClock:
    """By default messages take no time."""
    return VirtualClock(Speeds(*seconds_per_step), latency, bandwidth=np.inf)


def seconds(problem: Problem) -> np.ndarray:
    """tau ``[N]``."""
    return SECONDS_PER_STEP * np.ceil(problem.sizes / BATCH)


Receive = Callable[[np.ndarray, np.ndarray, np.ndarray, int, int, int], np.ndarray]


def by_arrival(problem: Problem, receive: Receive, per_version: int = 1) -> np.ndarray:
    """x after each round, where a server makes ``receive(x, y_i, start_i, i, s, arrivals so far)`` of each arrival."""
    N, x, tau, version, arrivals, models = problem.num_clients, problem.start, seconds(problem), 0, 0, []
    queue = [(tau[i], i, x, 0) for i in range(N)]
    heapify(queue)
    for round in range(problem.rounds):
        for _ in problem.cohort(round):
            now, i, start, began = heappop(queue)
            arrivals += 1
            x = receive(x, problem.local_sgd(start, i, round), start, i, version - began, arrivals)
            version += arrivals % per_version == 0
            heappush(queue, (now + tau[i], i, x, version))
        models.append(x)
    return np.stack(models)


def fedasync(problem: Problem, alpha: float, e: float) -> np.ndarray:
    """Xie et al. 2019."""

    def receive(x: np.ndarray, y: np.ndarray, start: np.ndarray, i: int, s: int, arrivals: int) -> np.ndarray:
        a = alpha * (1 + s) ** -e
        return (1 - a) * x + a * y

    return by_arrival(problem, receive)


def fedbuff(problem: Problem, M: int, e: float, eta_g: float = 1.0, unbiased: bool = False) -> np.ndarray:
    """Nguyen et al. 2022; the unbiased weights are those of Fraboni et al. 2023."""
    tau, N, buffer = seconds(problem), problem.num_clients, []

    def receive(x: np.ndarray, y: np.ndarray, start: np.ndarray, i: int, s: int, arrivals: int) -> np.ndarray:
        d = tau[i] * (1 / tau).sum() / N if unbiased else 1.0
        buffer.append(d * (1 + s) ** -e * (y - start))
        if arrivals % M:
            return x
        mean = np.mean(buffer, axis=0)
        buffer.clear()
        return x + eta_g * mean

    return by_arrival(problem, receive, M)


def fedfix(problem: Problem, window: float, eta_g: float) -> np.ndarray:
    """Fraboni et al. 2023, with clients weighted by their samples."""
    x, tau, p, models = problem.start, seconds(problem), problem.sizes / problem.sizes.sum(), []
    windows = np.ceil(tau / window).astype(int)
    starts, back, end = [x] * problem.num_clients, windows.copy(), 0
    for round in range(problem.rounds):
        left = len(problem.cohort(round))
        while left:
            end += 1
            here = np.flatnonzero(back == end)
            x = x + eta_g * sum(p[i] * windows[i] * (problem.local_sgd(starts[i], i, round) - starts[i]) for i in here)
            for i in here:
                starts[i], back[i] = x, end + windows[i]
            left -= len(here)
        models.append(x)
    return np.stack(models)


def fedasmu(
    problem: Problem, sigma: float, iota: float, upsilon: float, lam: float, gamma: float, limit: float = np.inf
) -> np.ndarray:
    """Liu et al. 2024; a client asks for the server's model after half of its work."""
    x, tau, version, models = problem.start, seconds(problem), 0, []
    queue = [(tau[i], i, x, 0, False) for i in range(problem.num_clients)]
    heapify(queue)
    for round in range(problem.rounds):
        for _ in problem.cohort(round):
            now, i, start, o, arrives = heappop(queue)
            y, s = problem.local_sgd(start, i, round), version - o + 1
            if arrives and version - o > limit:
                start, o = x, version
            elif arrives:
                xi = lam / (np.sqrt(version + 1) * s**sigma) + iota
                start = x = x + xi / (1 + xi) * (y - x)
                o = version = version + 1
            else:
                start = refreshed(y, x, version + 1, o + 1, upsilon, gamma)
            heappush(queue, (now + tau[i], i, start, o, not arrives))
        models.append(x)
    return np.stack(models)


def refreshed(y: np.ndarray, x: np.ndarray, g: int, o: int, upsilon: float = 0.5, gamma: float = 1.0) -> np.ndarray:
    phi = max(0, gamma / np.sqrt(g) * (1 - upsilon / np.sqrt(g - o + 1)))
    return y + phi / (1 + phi) * (x - y)


def fedcompass(problem: Problem, least: int, most: int, e: float, eta_g: float) -> np.ndarray:
    """Li et al. 2024; who does how many steps is the scheduler's, which has a test of its own."""
    timeline = Compass(problem.num_clients, lambda i, steps: 10 + SECONDS_PER_STEP[i] * steps, least, most)
    x, p, late, models = problem.start, problem.sizes / problem.sizes.sum(), [], []
    starts = [x] * problem.num_clients
    for round in range(problem.rounds):
        for moment in timeline.moments(round):
            for i, began in zip(moment.clients, moment.began):
                change = problem.local_sgd(starts[i], i, round) - starts[i]
                late.append(p[i] * (1 + moment.version - began) ** -e * change)
            if moment.is_step:
                x = x + eta_g * np.sum(late, axis=0)
                late = []
            for i in moment.clients:
                starts[i] = x
        models.append(x)
    return np.stack(models)


@pytest.mark.parametrize(
    ("make", "equations"),
    [
        pytest.param(partial(FedBuffStrategy, buffer_size=4), partial(fedbuff, M=4, e=0.5), id="fedbuff"),
        pytest.param(partial(FedAsyncStrategy, 0.7, 0.4), partial(fedasync, alpha=0.7, e=0.4), id="fedasync"),
        pytest.param(
            partial(FedFixStrategy, interval=1.5, server_lr=0.9), partial(fedfix, window=1.5, eta_g=0.9), id="fedfix"
        ),
        pytest.param(
            partial(FedBuffStrategy, buffer_size=1, staleness_exponent=0, unbiased=True, server_lr=0.5),
            partial(fedbuff, M=1, e=0, eta_g=0.5, unbiased=True),
            id="fedbuff-unbiased",
        ),
        pytest.param(
            partial(FedASMUStrategy, sigma=0.4, iota=0.1, upsilon=0.3, lam=0.8, gamma=1.4),
            partial(fedasmu, sigma=0.4, iota=0.1, upsilon=0.3, lam=0.8, gamma=1.4),
            id="fedasmu",
        ),
        pytest.param(
            partial(FedCompassStrategy, 1, 12, 0.4, 0.8, clock=clock(*SECONDS_PER_STEP, latency=5.0)),
            partial(fedcompass, least=1, most=12, e=0.4, eta_g=0.8),
            id="fedcompass",
        ),
    ],
)
def test_the_algorithm_is_the_papers(make: partial[AsynchronousStrategy], equations: Any, check_algorithm) -> None:
    def strategy(**federation: Any) -> AsynchronousStrategy:
        return make(**{"clock": clock(*SECONDS_PER_STEP), **make.keywords, **federation})

    bytes_per_round = None if make.func is FedASMUStrategy else rows(2)
    print(check_algorithm(strategy, equations, bytes_per_round, leave_out=["sampled cohort"]))


def test_fedasmu_discards_stale_models_and_never_refreshes_with_a_negative_weight() -> None:
    options = {"sigma": 0.4, "iota": 0.1, "upsilon": 1.2, "lam": 0.8, "gamma": 1.4}
    equations = partial(fedasmu, limit=2, **options)
    check_fit(FedASMUStrategy, equations, max_staleness=2, clock=clock(*SECONDS_PER_STEP), **options)


def test_fedbuff_with_statistics_transfer_times_clipping_and_an_attacker() -> None:
    last_round: list[tuple[float, int, bool]] = []  # seconds, staleness, whether the server steps

    def equations(problem: Problem) -> dict[str, Any]:
        N, p, (x, b) = (
            problem.num_clients,
            problem.sizes / problem.sizes.sum(),
            (problem.start, problem.initial.statistics),
        )
        tau = seconds(problem) + 2 * (0.11 + (x.nbytes + b.nbytes) / 900)
        queue, buffer, version, models = sorted((tau[i], i, problem.initial, 0) for i in range(N)), [], 0, []
        for round in range(problem.rounds):
            b_0 = b
            last_round.clear()
            for _ in problem.cohort(round):
                now, i, start, began = heappop(queue)
                y, s = problem.train(start, i, round), version - began
                buffer.append(
                    N * p[i] * (1 + s) ** -0.3 * clipped((-0.7 if i == 3 else 1) * (y.weights - start.weights), 0.4)
                )
                b = b + p[i] * (y.statistics - b_0)
                if len(buffer) == 3:
                    x, buffer, version = x + 0.8 * np.mean(buffer, axis=0), [], version + 1
                heappush(queue, (now + tau[i], i, ReferenceModel(x, b), version))
                last_round.append((now, s, not buffer))
            models.append(ReferenceModel(x, b))
        return {"global": models}

    def sent(problem: Problem, round: int) -> int:
        return 2 * len(problem.cohort(round)) * (problem.start.nbytes + problem.statistics_bytes)

    make = partial(FedBuffStrategy, 3, 0.3, 0.8, weighting="samples", max_update_norm=0.4, attack=SignFlip([3], 0.7))
    strategy = check_fit(make, equations, sent, norm=True, clock=VirtualClock(Speeds(*SECONDS_PER_STEP), 0.11, 900.0))
    times, staleness, steps = zip(*last_round)
    assert strategy.clock.elapsed == pytest.approx(times[-1])
    expected = {"server_steps": sum(steps), "mean_staleness": np.mean(staleness)}
    assert strategy.round_facts(strategy.round - 1).numbers == pytest.approx(expected)


def test_fedasmu_clients_keep_their_statistics_at_a_refresh() -> None:
    def equations(problem: Problem) -> dict[str, Any]:
        tau, b, models = seconds(problem), problem.initial.statistics, []
        queue = sorted((tau[i], i, b, False) for i in range(problem.num_clients))
        for round in range(problem.rounds):
            b_0 = b
            for _ in problem.cohort(round):
                now, i, start, arrives = heappop(queue)
                b_i = problem.train(ReferenceModel(problem.start, start), i, round).statistics  # of the inputs alone
                b = b + arrives * (b_i - b_0) / problem.num_clients
                heappush(queue, (now + tau[i], i, b if arrives else b_i, not arrives))
            models.append({"statistics": b})
        return {"global": models}

    check_fit(FedASMUStrategy, equations, norm=True, clock=clock(*SECONDS_PER_STEP))


@pytest.mark.parametrize(("slow", "expected"), [(5.5, 7), (10.5, 4)])
def test_a_new_group_gets_the_steps_that_fit_but_at_least_the_minimum(slow: float, expected: int) -> None:
    """The slow client has 40 seconds: 20 until the fast client's deadline, and 20 for that client's next steps."""
    timeline = Compass(2, lambda client, steps: (1.0, slow)[client] * steps, least=4, most=20)
    moments = [moment for round in range(15) for moment in timeline.moments(round) if 1 in moment.clients]
    assert [moment.turns[moment.clients.index(1)] for moment in moments[:2]] == [20, expected]


@pytest.mark.parametrize(("third", "is_in_time"), [(36.7, True), (36.8, False)])
def test_the_deadline_of_a_group_follows_the_measured_speed(third: float, is_in_time: bool) -> None:
    """After updates of 20 and 25 seconds, the server waits for 1.5 (0.1 * 20 + 0.9 * 25) = 36.75."""
    timeline = Compass(1, lambda client, steps: (20, 25, third)[min(timeline.version, 2)], least=4, most=20)
    assert [timeline.moments(round)[0].is_step for round in range(3)] == [True, True, is_in_time]


def test_clients_of_different_speed_find_together_in_one_group() -> None:
    """The scheduler of FedCompass: times, clients, staleness and local steps until all arrive together."""
    seconds_per_step = 1.0, 1.5, 3.0
    timeline = Compass(3, lambda client, steps: seconds_per_step[client] * steps, least=4, most=20)
    moments = [moment for round in range(7) for moment in timeline.moments(round)]
    seen = [
        (moment.seconds, moment.clients, [moment.version - began for began in moment.began], moment.turns)
        for moment in moments
    ]
    assert seen == [
        (20, [0], [0], [20]),
        (30, [1], [1], [20]),
        (40, [0, 1], [1, 0], [20, 6]),
        (60, [2], [3], [20]),
        (60, [0, 1], [1, 1], [20, 13]),
        (80, [0], [0], [20]),
        (90, [0, 1, 2], [0, 1, 2], [10, 20, 10]),
        (110, [0, 1, 2], [0, 0, 0], [20, 13, 6]),
        (130, [0, 1, 2], [0, 0, 0], [20, 13, 6]),
    ]


# ------------------------------------------------------------------------------------- four quadratic clients, by hand


def train_on_t4(
    make: partial[AsynchronousStrategy], rounds: int, tau: Sequence[float] = (1, 2, 3, 5), fused: bool = False
) -> np.ndarray:
    """Every version of the server's model, ``[versions, 3]``, if the clients take tau seconds.

    With ``fused``, a client takes one step on a steeper quadratic, which ends exactly where its three steps would.
    """
    steps, curvatures = (1, (1 - (1 - 0.1 * A) ** 3) / 0.1) if fused else (3, A)
    strategy = make(num_clients=4, local_steps=steps, rounds_per_epoch=rounds, clock=clock(*(t / steps for t in tau)))
    versions, move_to = [], strategy.move_to

    def record(model: torch.Tensor) -> None:
        move_to(model)
        versions.append(strategy.x.numpy().copy())

    strategy.move_to = record  # type: ignore[method-assign]
    data = TensorDataset(curvatures, B)
    data.client_indices = [[0], [1], [2], [3]]  # type: ignore[attr-defined]
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    Trainer(strategy=strategy, accelerator="cpu", max_epochs=1, **quiet).fit(Quadratic(), DataLoader(data))
    return np.stack(versions)


ASYNC = partial(FedBuffStrategy, buffer_size=1, staleness_exponent=0)
BUFFER = partial(FedBuffStrategy, buffer_size=2)


@pytest.mark.parametrize(
    ("make", "digits"),
    [
        pytest.param(make, digits, id=name)
        for name, make, digits in [
            (
                "arrival by arrival, unbiased",
                partial(ASYNC, unbiased=True),
                ".137758 .000000 -.137758 | .256539 .000000 -.256539 | -.239594 .551033 -.256539",
            ),
            (
                "arrival by arrival",
                ASYNC,
                ".271000 .000000 -.271000 | .468559 .000000 -.468559 | -.019441 .542000 -.468559",
            ),
            (
                "FedFix",
                partial(FedFixStrategy, interval=2.0),
                "-.054250 .135500 -.067750 | -.098206 -.025711 .117680 | .598179 .480668 .643734",
            ),
            (
                "FedBuff without discount",
                partial(BUFFER, staleness_exponent=0),
                ".271000 .000000 -.271000 | .125780 .271000 -.369780 | .244236 -.066124 -.211174",
            ),
            (
                "FedBuff",
                BUFFER,
                ".271000 .000000 -.271000 | .197245 .191626 -.369780 | .306019 -.011593 -.314301",
            ),
            (
                "FedAsync",
                FedAsyncStrategy,
                ".162600 .000000 -.162600 | .298761 .000000 -.298761 | .026219 .187754 -.195267",
            ),
        ]
    ],
)
def test_the_first_versions(make: partial[AsynchronousStrategy], digits: str) -> None:
    expected = [[float(number) for number in model.split()] for model in digits.split("|")]
    np.testing.assert_allclose(train_on_t4(make, rounds=6)[:3], expected, rtol=0, atol=6e-7)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "distance"),
    [
        pytest.param(partial(ASYNC, unbiased=True, server_lr=0.02), 0.003, id="arrival by arrival, unbiased"),
        pytest.param(partial(FedFixStrategy, interval=2.0, server_lr=0.02), 0.001, id="FedFix"),
        pytest.param(partial(ASYNC, server_lr=0.02), 0.734, id="arrival by arrival"),
        pytest.param(partial(BUFFER, staleness_exponent=0, server_lr=0.02), 0.734, id="FedBuff without discount"),
        pytest.param(partial(BUFFER, server_lr=0.02), 0.989, id="FedBuff"),
        pytest.param(partial(FedAsyncStrategy, alpha=0.05), 1.055, id="FedAsync"),
    ],
)
def test_how_far_slow_clients_are_neglected(make: partial[AsynchronousStrategy], distance: float) -> None:
    """From where FedAvg ends; a discount of stale changes adds to it, the time-based weights take it away."""
    versions = train_on_t4(make, rounds=2000, fused=True)
    end = versions[len(versions) // 2 :].mean(axis=0)
    assert np.linalg.norm(end - [0.5, 0.321476, 0.791699]) == pytest.approx(distance, abs=5e-3)


def test_fedasmu_by_hand() -> None:
    """Clients 0, 1, 0, 2 arrive; and one client's refreshed model."""
    expected = [
        [0.138805, 0, -0.138805],
        [-0.083610, 0.192323, -0.089552],
        [0.059623, 0.131886, -0.178369],
        [0.045864, -0.023626, -0.024592],
    ]
    versions = train_on_t4(partial(FedASMUStrategy, refreshes=False), rounds=4, tau=(1, 1.5, 2.5, 9))
    np.testing.assert_allclose(versions[:4], expected, rtol=0, atol=6e-7)
    y = refreshed(np.array([0.19, 0, -0.19]), np.array([0.2, 0.1, 0.3]), g=4, o=1)
    np.testing.assert_allclose(y, [0.192727, 0.027273, -0.056364], rtol=0, atol=6e-7)


@pytest.mark.parametrize("weighting", [FedAU, IDA])
def test_weights_of_synchronous_rounds_are_refused_before_a_step(weighting) -> None:
    strategy = FedBuffStrategy(num_clients=4, weighting=weighting(), clock=clock(1, 1, 1, 9))
    with pytest.raises(ValueError, match="needs synchronous rounds"):
        fit(strategy)
    assert strategy.lightning_module.global_step == 0


def test_a_fit_that_ends_before_the_buffer_is_full_warns() -> None:
    with pytest.warns(UserWarning, match="before the server's first update"):
        fit(FedBuffStrategy(100, num_clients=4, clock=clock(1, 1, 1, 1)))


def test_fedasmu_uploads_and_arrives_only_after_its_second_half() -> None:
    """A half takes a download of 0.25 s and three steps of 1 s."""
    strategy = FedASMUStrategy(num_clients=4, local_steps=3, rounds_per_epoch=2, clock=clock(1, 1, 1, 1, latency=0.25))
    fit(strategy)
    assert (strategy.clock.elapsed, strategy.clock.training_seconds) == (2 * 3.25 + 0.25, 4 * 2 * 3)
    assert not strategy.round_facts(0).arrivals
    assert strategy.round_facts(1).arrivals == [(6.75, client, 0, client) for client in range(4)]


def test_a_group_stops_waiting_at_its_deadline() -> None:
    """The group opens at 20 s for 20 steps of 1 s. Client 1 joins it, but then takes 33 s."""
    timeline = Compass(2, lambda client, steps: 33 if client and timeline.version else steps, least=4, most=20)
    moments = [(each.seconds, each.clients, each.is_step) for each in timeline.moments(1)]
    assert moments == [(20 + 1.5 * 20, [0], True), (20 + 33, [1], False)]


@pytest.mark.parametrize(
    "make",
    [
        lambda: Timeline(4, lambda client: 1 + client, per_version=3),
        lambda: Halves(4, lambda client: 2 + client, lambda client: 1 + client, max_staleness=2),
        lambda: Compass(4, lambda client, steps: 7 + (1 + client) * steps, least=2, most=12),
        lambda: Compass(3, lambda client, steps: (1, 1.5, 3)[client] * steps, least=4, most=20),
    ],
    ids=["buffer", "halves", "late clients", "ties"],
)
def test_a_timeline_continues_from_its_state_after_every_round(make: Callable[[], Timeline]) -> None:
    whole, resumed = make(), make()
    for round in range(20):
        assert resumed.moments(round) == whole.moments(round)
        state, resumed = resumed.state(), make()
        resumed.load_state(state)
