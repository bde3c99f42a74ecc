"""AD-PSGD and DADAO against simulations that take one event after the other, without rounds."""

import random
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
from four_quadratics import OPTIMUM, Quadratic, assert_printed, fit
from scipy.linalg import expm

from lightning_fed import ADPSGDStrategy, DADAOStrategy, LogNormal, VirtualClock
from lightning_fed.federation.plan.participation import UniformSample
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.strategies.asynchronous.timeline import Timeline
from lightning_fed.strategies.gossip.timelines import Meetings
from lightning_fed.testing.check import SEED
from lightning_fed.topology import Ring, static_neighbors

N, STEPS, LATENCY, BANDWIDTH = 6, 2, 0.05, 2000.0
RING = sorted(tuple(sorted((i, (i + 1) % N))) for i in range(N))


def in_rounds(events, rounds):
    """Cuts (time, who trains, pair) before each client that trains again."""
    found = [[]]
    for event in events:
        if event[1] is not None and event[1] in [client for _, client, _ in found[-1]]:
            if len(found) == rounds:
                return found
            found.append([])
        found[-1].append(event)


def sent(events_of, problem, round):
    pairs = sum(pair is not None for _, _, pair in in_rounds(events_of(problem), problem.rounds)[round])
    return 2 * pairs * (problem.start.nbytes + problem.statistics_bytes)


def average_statistics(problem, x, events):
    for i, j in (pair for _, _, pair in events if pair):
        mean = (x[i].statistics + x[j].statistics) / 2
        x[i], x[j] = replace(x[i], statistics=mean), replace(x[j], statistics=mean)


def meetings(problem):
    speeds = 0.1 * np.exp(0.7 * np.random.default_rng(derive_seed(Stream.CLOCK, SEED, 0)).standard_normal(N))
    cycle = STEPS * speeds + (LATENCY + (problem.start.nbytes + problem.statistics_bytes) / BANDWIDTH)
    ends, began = cycle.copy(), [0] * N
    for count in range(1, 1000):
        i = int(ends.argmin())
        yield ends[i], i, (i, sorted([(i - 1) % N, (i + 1) % N])[derive_seed(Stream.PAIRS, SEED, i, began[i]) % 2])
        ends[i], began[i] = ends[i] + cycle[i], count


def test_ad_psgd_follows_its_equations(check_algorithm):
    def equations(problem):
        models, found, stale = [problem.initial] * N, [], 0
        x, x_hat = np.tile(problem.start, (2, N, 1))
        for round, events in enumerate(in_rounds(meetings(problem), problem.rounds)):
            for _, i, (_, j) in events:
                stale += (x[i] != x_hat[i]).any()
                models[i] = problem.train(replace(models[i], weights=x_hat[i]), i, round)
                x[i] = x[j] = (x[i] + x[j]) / 2
                x_hat[i] = x[i] = x[i] + models[i].weights - x_hat[i]
            average_statistics(problem, models, events)
            found.append([replace(model, weights=row.copy()) for model, row in zip(models, x)])
        assert stale
        return {"main": found}

    def make(**federation):
        clock = VirtualClock(LogNormal(0.1, 0.7), LATENCY, BANDWIDTH)
        return ADPSGDStrategy(local_steps=STEPS, clock=clock, **federation)

    check_algorithm(make, equations, partial(sent, meetings), leave_out=["sampled cohort"])


def test_a_slow_client_delays_nobody_in_ad_psgd(tmp_path):
    path = tmp_path / "devices.csv"
    lines = [f"{i},{seconds},inf,inf" for i, seconds in enumerate([1, 1, 1, 4])]
    path.write_text("\n".join(["client,seconds_per_step,upload,download", *lines]))
    strategy = ADPSGDStrategy(num_clients=4, rounds_per_epoch=8, clock=VirtualClock(latency=0, devices_csv=str(path)))
    fit(strategy)
    assert strategy.federation.turns.tolist() == [8, 8, 8, 2]
    assert (strategy.clock.elapsed, strategy.clock.training_seconds) == (8, 32)


CHI_1, CHI_2 = N / (2 - 2 * np.cos(2 * np.pi / N)), (N - 1) / 2  # of a ring
RATE = np.sqrt(2 * CHI_1 * CHI_2)


def poisson(problem):
    now = 0.0
    for count in range(1000):
        draw = random.Random(derive_seed(Stream.PAIRS, SEED, count))
        now, place = now + draw.expovariate(N + RATE), draw.random() * (N + RATE)
        yield (now, int(place), None) if place < N else (now, None, RING[int(draw.random() * N)])


def test_dadao_follows_its_equations(check_algorithm):
    mu, L = 0.2, 2.0
    nu = mu / 2
    s = np.sqrt(nu / L)
    M = np.zeros((6, 6))
    M[0, :2] = M[5, :3:-1] = -s / 8, s / 8
    M[1, :2] = s / 8, -s / 8
    M[2, 2:4] = M[4, 4:] = -s / 4, s / 4
    M[3, [1, 2, 4]] = -np.array([nu, 1, 1]) / (2 * s)

    def equations(problem):
        models, V, last, found = [problem.initial] * N, np.zeros((N, 6, len(problem.start))), np.zeros(N), []
        V[:, :2] = problem.start
        for round, events in enumerate(in_rounds(poisson(problem), problem.rounds)):
            for now, i, pair in events:
                for k in pair or [i]:
                    V[k], last[k] = expm(M * (now - last[k])) @ V[k], now
                if pair:
                    p = np.outer([1, -1], (V[pair[0]] - V[pair[1]])[[2, 4]].sum(axis=0))
                    V[pair, 4] -= p / 2
                    V[pair, 5] -= 2 * CHI_1 / RATE / s * p
                    continue
                ((inputs, labels),) = problem.minibatches(i, round)
                r = problem.gradient(V[i, 0], (problem.normalized(inputs), labels)) - nu * V[i, 0] - V[i, 3]
                V[i, [0, 1, 3]] += np.outer([-1 / (4 * L), -1 / (4 * np.sqrt(L * nu)), 1 + s / 4], r)
                models[i] = problem.train(models[i], i, round)  # for its statistics
            average_statistics(problem, models, events)
            found.append(([replace(model, weights=v[0].copy()) for model, v in zip(models, V)], V.copy()))
        return dict(zip(("main", "v"), zip(*found)))

    make = partial(DADAOStrategy, mu=mu, smoothness=L)
    check_algorithm(make, equations, partial(sent, poisson), leave_out=["sampled cohort"])


class Cycles(Timeline):
    def advance(self):
        cycle, k = divmod(self.arrivals, 8)
        self.arrivals += 1
        moment = self.take(cycle + 0.1 * (k + 1), [k] if k < 4 else [])
        return moment if k < 4 else moment._replace(pair=(k - 4, (k - 3) % 4))


class Cyclic(DADAOStrategy):
    def new_timeline(self):
        return Cycles(4, lambda client: 1.0)


Q4 = {"num_clients": 4, "mu": 0.5, "smoothness": 2.0}


def test_dadao_gives_the_known_constants_and_iterates():
    strategy = Cyclic(rounds_per_epoch=5, **Q4)
    x = [(0.149629, 0.078427), (0.044718, 0.425883), (0.011692, 0.122708), (0.254464, -0.016712)]
    assert_printed(fit(strategy), x)
    k = strategy.constants
    assert_printed([k.chi_1, k.chi_2, k.rate, k.beta_tilde, k.gamma_tilde], [2, 1.5, 2.449490, 4.618802, 0.353553])


def test_dadao_converges_to_the_optimum_under_poisson_events():
    strategy = DADAOStrategy(rounds_per_epoch=400, clock=VirtualClock(1.0), **Q4)
    assert np.abs(fit(strategy) - OPTIMUM).max() < 1e-3
    gradients, pairs = strategy.federation.turns.sum(), strategy.exchange.total_bytes / 32
    assert [gradients, pairs] / np.array(strategy.clock.elapsed) == pytest.approx([4, 6**0.5], rel=0.15)


def test_the_slowest_client_sets_the_pace_of_dadao():
    clocks = VirtualClock(1.0), VirtualClock(LogNormal(0.1, 0.7))
    unit, uneven = strategies = [DADAOStrategy(rounds_per_epoch=3, seed=SEED, clock=clock, **Q4) for clock in clocks]
    for strategy in strategies:
        fit(strategy)
    slowest = max(uneven.clock.compute_seconds(client, 1) for client in range(4))
    assert 0 < uneven.clock.elapsed == pytest.approx(slowest * unit.clock.elapsed)


@pytest.mark.parametrize(
    ("run", "words"),
    [
        (lambda: ADPSGDStrategy(participation=UniformSample(2)), "the events determine"),
        (lambda: fit(ADPSGDStrategy("exponential", num_clients=4)), "is directed"),
        (lambda: fit(DADAOStrategy("random-matching", num_clients=4)), "needs a fixed graph"),
        (lambda: fit(ADPSGDStrategy(num_clients=4, clock=VirtualClock(0, 0, np.inf))), "takes no time"),
        (lambda: fit(DADAOStrategy(num_clients=4), Quadratic(momentum=0.9)), "requires plain SGD"),
        (lambda: DADAOStrategy(local_steps=2), "one gradient"),
        (lambda: DADAOStrategy(mu=2.0, smoothness=1.0), "exceeds smoothness"),
    ],
)
def test_what_cannot_work_is_rejected(run, words):
    with pytest.raises(ValueError, match=words):
        run()


def test_a_meeting_waits_for_the_slower_direction():
    neighbors = static_neighbors(Ring(), 2, "AD-PSGD")
    timeline = Meetings(neighbors, SEED, lambda client: 1.0, lambda sender, receiver: 2.0 + sender)
    assert [moment.seconds for moment in timeline.moments(0)] == [4, 4]


def test_pair_events_are_counted_and_advance_both_clocks():
    fit(strategy := Cyclic(rounds_per_epoch=1, clock=VirtualClock(1.0), **Q4))
    assert strategy.round_facts(0).numbers == {"pair_events": 4}
    assert strategy.clock.now == pytest.approx([0.8, 0.6, 0.7, 0.8])
