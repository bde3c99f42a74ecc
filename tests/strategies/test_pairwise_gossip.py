"""Random matchings, the final merge, independent initializations and variance correction."""

import tracemalloc

import numpy as np
import pytest
import torch
from federations import FastClassifier, clients, loaders, silent_trainer
from four_quadratics import Quadratic, assert_printed, fit

from lightning_fed import GossipStrategy, PairwiseGossipStrategy, VarianceCorrectedStrategy, VirtualClock
from lightning_fed.federation.exchange.loopback import LoopbackExchange
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.federation.plan.randomness import Stream, derive_seed, permutation
from lightning_fed.testing.check import MODES, SEED
from lightning_fed.topology import RandomMatching, Ring

RATE = 0.7


def but(*modes):
    return [mode for mode in MODES if mode not in modes]


def drawn(problem, round, one_sided=False):
    draw, n = np.random.default_rng([derive_seed(Stream.PAIRS, SEED), round]), problem.num_clients
    if one_sided:
        pairs = [(i, np.delete(np.arange(n), i)[draw.integers(n - 1)]) for i in np.flatnonzero(draw.random(n) < RATE)]
    else:
        pairs = draw.permutation(n).reshape(-1, 2)[draw.random(n // 2) < RATE]
    return [(i, j) for i, j in pairs if i in problem.cohort(round) and j in problem.cohort(round)]


@pytest.mark.parametrize("one_sided", [False, True])
def test_pairwise_gossip_with_a_final_merge_follows_its_equations(one_sided, check_algorithm):
    def equations(problem):
        n, found = problem.num_clients, []
        x = [problem.initial] * n
        for round in range(problem.rounds):
            y = [problem.train(x[i], i, round) for i in range(n)]
            W = np.eye(n)
            for i, j in drawn(problem, round, one_sided):
                W[np.ix_([i] if one_sided else [i, j], [i, j])] = 0.5
            if round == problem.rounds - 1:
                W = np.full((n, n), 1 / n) @ W
            x = [y[i].receive(problem.average(y, W[i])) for i in range(n)]
            found.append(x)
        return {"main": found}

    def sent(problem, round):
        messages = (1 if one_sided else 2) * len(drawn(problem, round, one_sided))
        messages += 2 * problem.num_clients * (round == problem.rounds - 1)
        return messages * (problem.start.nbytes + problem.statistics_bytes)

    options = {"rate": RATE, "final_merge": True, "one_sided": one_sided}
    leave_out = but("one by one", "sampled cohort", "two ranks") if one_sided else []
    check_algorithm(lambda **f: PairwiseGossipStrategy(**options, **f), equations, sent, leave_out)


class Scripted(PairwiseGossipStrategy):
    def pairs(self, step):
        return [[], [(0, 1)], [], [(2, 3)], [(1, 2)], []][step]


SIX_ROUNDS = {"num_clients": 4, "local_steps": 2, "rounds_per_epoch": 6}


def test_rare_pairs_give_the_known_models():
    x = [(0.643552, 0.254148), (0.099103, 1.239316), (0.042251, 0.829816), (0.951056, -0.420320)]
    assert_printed(fit(Scripted(**SIX_ROUNDS)), x)
    for strategy, merged in (
        (Scripted(final_merge=True, **SIX_ROUNDS), (0.433990, 0.475740)),
        (Scripted(final_merge=True, one_sided=True, **SIX_ROUNDS), (0.576173, 0.229011)),
        (PairwiseGossipStrategy(rate=0, final_merge=True, **SIX_ROUNDS), (0.423268, 0.401158)),
        (GossipStrategy("complete", **SIX_ROUNDS), (0.426382, 0.566253)),
    ):
        assert_printed(fit(strategy), [merged] * 4)


@pytest.mark.parametrize(
    "end", [{"max_epochs": 1}, {"max_epochs": 9, "max_steps": 4}, {"max_epochs": 9, "max_steps": 5}]
)
def test_the_final_merge_happens_once_however_the_fit_ends(end):
    strategy = PairwiseGossipStrategy(rate=0, final_merge=True, **SIX_ROUNDS)
    x = fit(strategy, **end)
    assert (x == x[0]).all() and x.any() and strategy.exchange.total_bytes == 2 * 4 * 16


def test_pairs_equal_gossip_over_the_same_matchings_with_an_odd_number_of_clients():
    options = {"num_clients": 5, "local_steps": 1, "gossip_steps": 2, "seed": 3}
    matchings = RandomMatching(RATE, base="ring", seed=derive_seed(Stream.PAIRS, 3))
    one = PairwiseGossipStrategy("ring", rate=RATE, clock=VirtualClock(), **options)
    other = GossipStrategy(matchings, clock=VirtualClock(), **options)
    for strategy in (one, other):
        torch.manual_seed(0)
        silent_trainer(strategy).fit(FastClassifier(), loaders(clients(5))[0])
    torch.testing.assert_close(one.bank.rows.matrix, other.bank.rows.matrix)
    assert one.exchange.sent_bytes.tolist() == other.exchange.sent_bytes.tolist() and one.exchange.total_bytes
    assert one.clock.now.tolist() == pytest.approx(other.clock.now.tolist())


@pytest.mark.parametrize("num_clients", [1, 2, 7, 16])
@pytest.mark.parametrize("rate", [0, 0.3, 1])
def test_matchings_are_disjoint_and_have_their_rate(num_clients, rate):
    topology = RandomMatching(rate)
    rounds = [topology.pairs(num_clients, round) for round in range(400)]
    assert all(len({*np.ravel(pairs)}) == 2 * len(pairs) for pairs in rounds)
    tolerance = 4 * (num_clients // 2 * rate * (1 - rate) / 400) ** 0.5
    assert np.mean([*map(len, rounds)]) == pytest.approx(rate * (num_clients // 2), abs=tolerance)
    W = np.eye(num_clients)
    for pair in rounds[5]:
        W[np.ix_(pair, pair)] = 0.5
    np.testing.assert_array_equal(topology.weights(num_clients, 5), W)


def test_matchings_of_a_graph_use_all_its_edges_and_no_others():
    topology = RandomMatching(base=Ring())
    assert {pair for round in range(50) for pair in topology.pairs(5, round)} == {*Ring().graph(5).edges}
    assert {len(topology.pairs(5, round)) for round in range(50)} == {2}
    with pytest.raises(ValueError, match="The topology is directed"):
        RandomMatching(base="exponential").pairs(8)


def test_a_pair_allocates_nothing_per_client():
    n = 200_000
    exchange, rows = LoopbackExchange(Layout(n)), torch.arange(float(n)).unsqueeze(1)
    exchange.keep_time(VirtualClock(latency=1.0, bandwidth=4.0), seed=0)
    exchange.pair_(rows, [(0, 1)])
    tracemalloc.start()
    exchange.pair_(rows, [(2, n - 2)])
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < n and rows[2] == rows[-2] == n / 2
    assert exchange.total_bytes == 16 and exchange.clock.now[-3:].tolist() == [0, 2, 0]


@pytest.mark.parametrize(("num_clients", "hosts"), [(1, 1), (6, 2), (7, 3), (11, 4), (5, 5)])
def test_each_client_is_found_on_its_host(num_clients, hosts):
    layout = Layout(num_clients, hosts)
    expected = [host for host in range(hosts) for _ in layout.clients_of(host)]
    assert [*map(layout.host_of_client, range(num_clients))] == expected


def ring_among(problem, round):
    n = problem.num_clients
    here = np.isin(np.arange(n), problem.cohort(round))
    W = (np.roll(np.eye(n), 1, axis=0) + np.roll(np.eye(n), -1, axis=0)) * np.outer(here, here) / 3
    return W + np.diag(1 - W.sum(axis=1))


def test_variance_correction_from_independent_models_follows_its_equations(check_algorithm):
    def shuffled(x, i):
        tensors = enumerate(np.split(x, [12, 16, 28]))
        return np.concatenate([w[permutation(len(w), Stream.INITIALIZATION, SEED, i, k).numpy()] for k, w in tensors])

    def equations(problem):
        x, found = [shuffled(problem.start, i) for i in range(problem.num_clients)], []
        for round in range(problem.rounds):
            y, W = np.stack([problem.local_sgd(x[i], i, round) for i in range(len(x))]), ring_among(problem, round)
            x = W @ y
            for i in range(len(x)):
                for matrix in (slice(0, 12), slice(16, 28)):
                    A, target = x[i, matrix], W[i] @ y[:, matrix].var(axis=1)
                    x[i, matrix] = A.mean() + (A - A.mean()) * max(1, np.sqrt(target / (A.var() + 1e-6)))
            found.append(x)
        return np.stack(found)

    def sent(problem, round):
        return (np.count_nonzero(ring_among(problem, round)) - problem.num_clients) * problem.start.nbytes

    check_algorithm(lambda **f: VarianceCorrectedStrategy(independent_init=True, **f), equations, sent)


class Still(Quadratic):
    def __init__(self):
        super().__init__(lr=0.0)
        self.x = torch.nn.Parameter(torch.zeros(2, 3))

    def training_step(self, batch, batch_idx):
        return self.x.sum()


def corrected(models, weights):
    class Given(VarianceCorrectedStrategy):
        def start_round(self, rows, buffers, exchange):
            rows[:3] = torch.tensor(np.array(models))

        def weights(self, gossip_step):
            return np.array([[*weights, 0], *np.eye(4)[1:]])

    return fit(Given(num_clients=4), Still())[0]


def test_variance_correction_gives_the_known_tensors():
    w = np.array([(1, 2, -1, 0, 0.5, -0.5), (-1, 1, 0, 2, -0.5, 1), (0.5, -1, 1.5, -1, 1, 0)])
    assert_printed(corrected(w, [1 / 3] * 3), [-0.461625, 2.300224, -0.461625, 0.458992, 0.458992, -0.461625])
    assert_printed(corrected(w, [0.5, 0.25, 0.25]).std() / ([0.5, 0.25, 0.25] @ w).std(), 2.738910)


@pytest.mark.parametrize("scale", [0, 1e-4, 1])
def test_variance_correction_leaves_equal_models_alone(scale):
    w = scale * np.arange(6.0)
    np.testing.assert_allclose(corrected([w] * 3, [0.5, 0.25, 0.25]), w, rtol=1e-14)
