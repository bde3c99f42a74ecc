"""The exchange between ranks that may die: it is the ordinary one while all live, and what it becomes when they do not.

Shapes: N = clients of the federation, C = clients on this rank, P = numbers in a row.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import pytest
import torch
from elastic_ranks import PING_TIMEOUT, ElasticRanks, Gates, wait_until
from exchange_contract import TOLERANCE, check_mixing, check_server
from marks import each_value
from torch import Tensor

from lightning_fed.features.fault_tolerance.network.exchange import ElasticExchange
from lightning_fed.features.fault_tolerance.network.links import PeerLost
from lightning_fed.features.fault_tolerance.network.network import PeerNetwork
from lightning_fed.features.fault_tolerance.network.peers import Peers
from lightning_fed.features.sites.store.store import connect_store, store_address
from lightning_fed.federation.exchange.loopback import LoopbackExchange
from lightning_fed.federation.exchange.mixing import COLUMNS_PER_BLOCK
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.topology import Complete, Ring

pytestmark = pytest.mark.integration

PATIENCE = 20.0  # the ping timeout where no rank dies
PAUSE = 0.05  # seconds of local work in a round, so that a rank that is behind can catch up
NUM_CLIENTS, WIDTH = 8, 5


@contextmanager
def exchange_on_this_rank(
    num_clients: int = NUM_CLIENTS, ping_timeout: float = PATIENCE, message_timeout: float = 30.0
) -> Iterator[ElasticExchange]:
    """This rank's exchange, when all ranks have theirs; its peers are left at the end."""
    rank, world_size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    peers = Peers(rank, world_size, ping_timeout, message_timeout)
    exchange = ElasticExchange(Layout(num_clients, world_size), peers)
    peers.start()
    try:
        yield exchange
        leave_together(peers)
    finally:
        peers.close()


def leave_together(peers: Peers) -> None:
    """Whoever is done goes on to answer pings until all that live are done."""
    network, store = peers.network, peers.network.store.client
    store.set(f"done/{network.rank}", "")

    def busy() -> set[int]:
        return {rank for rank in range(network.num_ranks) if not store.check([f"done/{rank}"])}

    while network.ping(busy(), PING_TIMEOUT) & busy():
        time.sleep(0.02)


def common_rows(num_clients: int, width: int, dtype: torch.dtype = torch.float64) -> Tensor:
    """``[N, P]``, the same on all ranks."""
    return torch.from_numpy(np.random.default_rng(0).uniform(-1, 1, (num_clients, width))).to(dtype)


def own(exchange: ElasticExchange, common_NP: Tensor) -> Tensor:
    return common_NP[exchange.clients.start : exchange.clients.stop].clone()


# ------------------------------------------------------------------------------------------------------- all alive


def keep_the_contract(num_clients: int) -> None:
    with exchange_on_this_rank(num_clients) as exchange:
        cases = [(width, dtype) for width in (37, 1, COLUMNS_PER_BLOCK[1] + 5) for dtype in TOLERANCE]
        for round, (width, dtype) in enumerate(cases):
            common = common_rows(num_clients, width, dtype)

            def rows(common: Tensor = common) -> Tensor:
                return own(exchange, common)

            def assert_near(actual: Tensor, expected: np.ndarray, dtype: torch.dtype = dtype) -> None:
                if actual.dim() == 2 or exchange.survivors.is_leader:  # of all clients, only the leader has the mean
                    assert actual.dtype == dtype
                    np.testing.assert_allclose(actual.double().numpy(), expected, rtol=0, atol=TOLERANCE[dtype])

            exchange.begin_round(round, [])
            check_mixing(exchange, rows, common.double().numpy(), width * dtype.itemsize, assert_near)
            check_server(exchange, rows, common.double().numpy(), width * dtype.itemsize, assert_near)


@pytest.mark.parametrize("num_clients", [4, 13, 40])
def test_mixing_keeps_the_contract_while_all_live(num_clients: int) -> None:
    with ElasticRanks(4, keep_the_contract, num_clients) as ranks:
        ranks.results()


def average_rounds(rounds: int) -> list[np.ndarray]:
    """Uploads of a changing cohort, which the mean of all evaluates."""
    averages = []
    with exchange_on_this_rank() as exchange:
        for round in range(rounds):
            exchange.begin_round(round, [])
            weights = cohort_weights(round)
            rows = own(exchange, common_rows(NUM_CLIENTS, WIDTH, torch.float32))
            rows[weights[exchange.clients.start : exchange.clients.stop] == 0] = torch.nan
            averages.append(exchange.upload_mean(rows, weights).numpy())
        expected_bytes = sum((cohort_weights(round) != 0) * WIDTH * 4 for round in range(rounds))
        np.testing.assert_array_equal(exchange.sent_bytes, expected_bytes)
    return averages


def cohort_weights(round: int) -> np.ndarray:
    weights = np.random.default_rng(round).uniform(size=NUM_CLIENTS)
    weights[[round % NUM_CLIENTS, (round + 1) % NUM_CLIENTS, (round + 2) % NUM_CLIENTS]] = 0
    return weights / weights.sum()


def test_a_server_average_has_the_same_bits_everywhere() -> None:
    with ElasticRanks(4, average_rounds, 6) as ranks:
        results = ranks.results()
    single, common = LoopbackExchange(Layout(NUM_CLIENTS)), common_rows(NUM_CLIENTS, WIDTH, torch.float32)
    for round in range(6):
        expected = single.upload_mean(common, cohort_weights(round))
        np.testing.assert_allclose(results[0][round], expected.numpy(), rtol=0, atol=2e-7)
        assert all(np.array_equal(results[rank][round], results[0][round]) for rank in range(4))


# ------------------------------------------------------------------------------------------------------ some not


def mix_rounds(rounds: int, name: str, gated: Sequence[int]) -> dict[str, Any]:
    """Rounds of gossip; returns the rows before and after each, and whether this rank took part in it."""
    weights_NN = {"ring": Ring(), "complete": Complete()}[name].weights(NUM_CLIENTS)
    history, gates = [], Gates(*gated)
    with exchange_on_this_rank(ping_timeout=PING_TIMEOUT) as exchange:
        rows = own(exchange, common_rows(NUM_CLIENTS, WIDTH))
        for round in range(rounds):
            gates.reach(round)
            here = exchange.takes_part(round)
            if here:
                time.sleep(PAUSE)
                rows += exchange.host + 1.0
            before = rows.clone()
            exchange.begin_round(round, [])
            exchange.mix_(rows, weights_NN)
            history.append((here, before.numpy(), rows.numpy().copy()))
    return {"history": history, "bytes": exchange.sent_bytes, "clients": exchange.clients}


def kill_in_round_3(ranks: ElasticRanks, victim: int) -> None:
    ranks.await_round(3)
    ranks.kill(victim)
    ranks.open(3)


# A fault begins at the first of these rounds and ends at the second. At the third, all ranks have caught up.
BEGINS, ENDS, IS_OVER = FAULT = 4, 10, 24
ROUNDS = IS_OVER + 8


def run_with_fault(ranks: ElasticRanks, begin: Callable[[], object], end: Callable[[], object]) -> dict[int, Any]:
    """The results of ranks that have gates at the rounds of ``FAULT``; the last rank must not be held up by it."""
    ranks.await_round(BEGINS)
    begin()
    ranks.open(BEGINS)
    ranks.await_round(ENDS, ranks.world_size - 1)
    end()
    ranks.open(ENDS)
    ranks.await_round(IS_OVER)
    ranks.open(IS_OVER)
    return ranks.results()


def run_with_stop(ranks: ElasticRanks, sleeper: int) -> dict[int, Any]:
    return run_with_fault(ranks, lambda: ranks.stop(sleeper), lambda: ranks.resume(sleeper))


def run_with_cut(ranks: ElasticRanks) -> dict[int, Any]:
    return run_with_fault(ranks, lambda: ranks.store.set("cut", ""), lambda: ranks.store.delete_key("cut"))


@each_value(victim=[0, 2], name=["ring", "complete"])
def test_survivors_of_a_killed_rank_mix_with_a_doubly_stochastic_matrix(name: str, victim: int) -> None:
    with ElasticRanks(4, mix_rounds, 12, name, [3]) as ranks:
        kill_in_round_3(ranks, victim)
        results = ranks.results()
    assert sorted(results) == [rank for rank in range(4) if rank != victim]
    # The victim has died before round 3: from then on the survivors are among themselves.
    for round in range(3, 12):
        before = np.concatenate([results[rank]["history"][round][1] for rank in sorted(results)])
        after = np.concatenate([results[rank]["history"][round][2] for rank in sorted(results)])
        np.testing.assert_allclose(before.sum(0), after.sum(0), rtol=0, atol=1e-11)
        assert np.ptp(after) < np.ptp(before)
    # They sent nothing to the dead: in round 11 as in a federation without its clients.
    gone = Layout(NUM_CLIENTS, 4).clients_of(victim)
    weights = {"ring": Ring(), "complete": Complete()}[name].weights(NUM_CLIENTS)
    for rank, result in results.items():
        for client in result["clients"]:
            everyone = (weights[:, client] != 0).sum() - 1
            living = everyone - (weights[list(gone), client] != 0).sum()
            assert 8 * WIDTH * 12 * living <= result["bytes"][client] <= 8 * WIDTH * 12 * everyone, rank
            if living < everyone:
                assert result["bytes"][client] < 8 * WIDTH * 12 * everyone


def test_both_sides_agree_which_rounds_a_stopped_rank_has_missed() -> None:
    rounds, sleeper = ROUNDS, 1
    with ElasticRanks(4, mix_rounds, rounds, "ring", FAULT) as ranks:
        results = run_with_stop(ranks, sleeper)
    missed = 0
    for round in range(rounds):
        steps = [results[rank]["history"][round] for rank in range(4)]
        before, after = (np.concatenate([step[index] for step in steps]) for index in (1, 2))
        # Symmetric edges only: the sum of all rows is conserved, whoever was away.
        np.testing.assert_allclose(before.sum(0), after.sum(0), rtol=0, atol=1e-11)
        missed += not steps[sleeper][0]
    assert missed >= 2  # it has not trained in rounds that were over
    assert all(step[0] for rank in (0, 2, 3) for step in results[rank]["history"])
    assert results[sleeper]["history"][-1][0]  # but takes part again
    _, _, after = results[sleeper]["history"][-1]
    X = np.concatenate([results[rank]["history"][-1][1] for rank in range(4)])
    np.testing.assert_allclose(after, (Ring().weights(NUM_CLIENTS) @ X)[2:4], rtol=0, atol=1e-12)


class FailingLinks:
    """Fails to send, as after a timeout, while the store has the key "cut".

    Args:
        network: of this rank.
        links: each from a rank to another one.
    """

    def __init__(self, network: PeerNetwork, links: Sequence[tuple[int, int]]) -> None:
        self.inbox, self.deliver = network.inbox, network.send
        self.unreached = {receiver for sender, receiver in links if sender == network.rank}
        address = store_address()
        assert address is not None
        self.store = connect_store(*address, timeout=30)
        network.send = self.send  # type: ignore[method-assign]

    def send(self, rank: int, header: dict[str, Any], tensors: Sequence[Tensor]) -> None:
        if rank in self.unreached and self.store.check(["cut"]):
            threading.Timer(0.25, self.inbox.put, [PeerLost(rank)]).start()
        else:
            self.deliver(rank, header, tensors)


def upload_rounds(
    rounds: int, gated: Sequence[int], links: Sequence[tuple[int, int]] = (), message_timeout: float = 30.0
) -> list[tuple[bool, np.ndarray]]:
    """For each round whether this rank has taken part, and the average, of it or of a newer one."""
    history, gates = [], Gates(*gated)
    with exchange_on_this_rank(ping_timeout=PING_TIMEOUT, message_timeout=message_timeout) as exchange:
        FailingLinks(exchange.network, links)
        for round in range(rounds):
            gates.reach(round)
            here = exchange.takes_part(round)
            if here:
                time.sleep(PAUSE)
            exchange.begin_round(round, [])
            rows = own(exchange, common_rows(NUM_CLIENTS, WIDTH)) + round
            average = exchange.upload_mean(rows, np.full(NUM_CLIENTS, 1 / NUM_CLIENTS))
            history.append((here, average.numpy()))
    return history


@pytest.mark.parametrize("victim", [0, 1])
def test_the_average_goes_on_without_a_killed_rank(victim: int) -> None:
    with ElasticRanks(4, upload_rounds, 12, [3]) as ranks:
        kill_in_round_3(ranks, victim)
        results = ranks.results()
    survivors = [rank for rank in range(4) if rank != victim]
    assert sorted(results) == survivors
    common = common_rows(NUM_CLIENTS, WIDTH).numpy()
    lasting = np.concatenate([common[2 * rank : 2 * rank + 2] for rank in survivors]).mean(0)
    for round in range(12):
        averages = [results[rank][round][1] for rank in survivors]
        assert all(np.array_equal(average, averages[0]) for average in averages)
        # Before the death the mean of all, after it of the survivors.
        expected = [mean + round for mean in (common.mean(0), lasting)][round > 4 :]
        assert any(np.allclose(averages[0], mean, rtol=0, atol=1e-12) for mean in expected), round


@pytest.mark.parametrize("sleeper", [0, 1])
def test_a_stopped_rank_gets_the_newest_average_and_takes_part_again(sleeper: int) -> None:
    rounds = ROUNDS
    with ElasticRanks(4, upload_rounds, rounds, FAULT) as ranks:
        results = run_with_stop(ranks, sleeper)
    awake = [results[rank] for rank in range(4) if rank != sleeper]
    for round in range(rounds):
        assert all(np.array_equal(history[round][1], awake[0][round][1]) for history in awake)
    missed = [round for round in range(rounds) if not results[sleeper][round][0]]
    assert missed
    for round in range(missed[-1], rounds):
        assert np.array_equal(results[sleeper][round][1], awake[0][round][1])
    common = common_rows(NUM_CLIENTS, WIDTH).numpy()
    np.testing.assert_allclose(awake[0][-1][1], common.mean(0) + rounds - 1, rtol=0, atol=1e-12)


def means_of(ranks: set[int]) -> np.ndarray:
    """Of the clients of some ranks in round 0."""
    common = common_rows(NUM_CLIENTS, WIDTH).numpy()
    return common[[client for rank in sorted(ranks) for client in Layout(NUM_CLIENTS, 3).clients_of(rank)]].mean(axis=0)


@pytest.mark.parametrize(
    ("links", "going_on"),
    [
        ([(0, 1), (1, 0)], {0, 2}),  # between the leader and one other
        ([(0, 1), (1, 0), (0, 2), (2, 0)], {1, 2}),  # the leader's to all others
        ([(0, 1)], {0, 1, 2}),  # a rank uploads its parts, but does not get the averages
    ],
    ids=["one rank", "all ranks", "one way"],
)
def test_ranks_without_a_link_to_the_leader_go_on(links: list[tuple[int, int]], going_on: set[int]) -> None:
    last = ROUNDS - 1
    with ElasticRanks(3, upload_rounds, ROUNDS, FAULT, links, 2 * PING_TIMEOUT) as ranks:
        results = {
            rank: {round: average for round, (here, average) in enumerate(history) if here}
            for rank, history in run_with_cut(ranks).items()
        }
    for round, average in results[2].items():
        means = [means_of(who) + round for who in ({0, 1, 2}, going_on, {0, 2})]
        assert any(np.allclose(average, mean, rtol=0, atol=1e-12) for mean in means), round
    for history in results.values():
        assert len(history) > 5
        for round, average in history.items():  # of this round, or of a newer one
            assert any(np.array_equal(average, other) for at, other in results[2].items() if at >= round), round
        np.testing.assert_allclose(history[last], means_of({0, 1, 2}) + last, rtol=0, atol=1e-12)  # all again
    if len(going_on) == 2:
        np.testing.assert_allclose(results[2][8], means_of(going_on) + 8, rtol=0, atol=1e-12)


def average_after_a_complaint_about_another_leader():
    with exchange_on_this_rank() as exchange:
        if exchange.host == 0:
            wait_until(lambda: 2 in exchange._server._wanted)
        if exchange.host == 2:  # as if rank 1 had led, and rank 2 had not yet seen rank 0 take over
            exchange._server._want((0, 0), leader=1)
            exchange.events.wait_for(lambda: not exchange.takes_part(0), 2.0)
        exchange.begin_round(0, [])
        return exchange.average(own(exchange, common_rows(NUM_CLIENTS, WIDTH)), np.ones(NUM_CLIENTS)).numpy()


def test_a_new_leader_waits_for_a_rank_that_could_not_reach_its_predecessor():
    with ElasticRanks(3, average_after_a_complaint_about_another_leader) as ranks:
        for average in ranks.results().values():
            np.testing.assert_allclose(average, means_of({0, 1, 2}), rtol=0, atol=1e-12)


def mix_over(links: list[tuple[int, int]]) -> list[np.ndarray]:
    """This rank's rows after each round of mixing with everybody."""
    history, gates = [], Gates(*FAULT)
    with exchange_on_this_rank(ping_timeout=PING_TIMEOUT, message_timeout=2 * PING_TIMEOUT) as exchange:
        FailingLinks(exchange.network, links)
        rows = own(exchange, common_rows(NUM_CLIENTS, WIDTH))
        weights = 0.9 * np.eye(NUM_CLIENTS) + 0.1 * Complete().weights(NUM_CLIENTS)
        for round in range(ROUNDS):
            gates.reach(round)
            time.sleep(PAUSE)
            exchange.begin_round(round, [])
            exchange.mix_(rows, weights)
            history.append(rows.numpy().copy())
    return history


def test_ranks_without_a_link_mix_with_the_others_and_then_again() -> None:
    with ElasticRanks(3, mix_over, [(0, 1), (1, 0)]) as ranks:
        results = run_with_cut(ranks)
    start = common_rows(NUM_CLIENTS, WIDTH).numpy()
    rounds = [np.concatenate([results[rank][round] for rank in range(3)]) for round in range(ROUNDS)]
    spreads = [float(np.ptp(X, axis=0).max()) for X in [start, *rounds]]
    for X in rounds:  # the matrix was doubly stochastic in every round
        np.testing.assert_allclose(X.mean(axis=0), start.mean(axis=0), rtol=0, atol=1e-12)
    factors = np.array(spreads[1:]) / np.array(spreads[:-1])
    np.testing.assert_allclose(factors[[0, 1, 2, -3, -2, -1]], 0.9, rtol=0, atol=1e-9)
    assert (factors[BEGINS:ENDS] > 0.9 + 1e-3).all()  # without the link it takes longer


def spoil_a_client() -> dict[int, np.ndarray]:
    """Client 3 is excluded: its row is zero, and others ignore it."""
    with exchange_on_this_rank() as exchange:
        rows = own(exchange, common_rows(NUM_CLIENTS, WIDTH))
        bad = [client for client in exchange.clients if client == 3]
        for client in bad:
            rows[client - exchange.clients.start] = 0
        exchange.begin_round(0, bad)
        exchange.mix_(rows, Ring().weights(NUM_CLIENTS))
        return {client: rows[slot].numpy() for slot, client in enumerate(exchange.clients)}


def test_an_excluded_client_gets_the_mean_of_its_neighbours() -> None:
    with ElasticRanks(4, spoil_a_client) as ranks:
        rows = {client: row for result in ranks.results().values() for client, row in result.items()}
    X = common_rows(NUM_CLIENTS, WIDTH).numpy()
    np.testing.assert_allclose(rows[3], (X[2] + X[4]) / 2, rtol=0, atol=1e-12)
    np.testing.assert_allclose(rows[2], (2 * X[2] + X[1]) / 3, rtol=0, atol=1e-12)
    np.testing.assert_allclose(rows[4], (2 * X[4] + X[5]) / 3, rtol=0, atol=1e-12)
