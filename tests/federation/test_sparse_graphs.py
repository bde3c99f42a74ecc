"""Gossip on sparse graphs makes no N x N array, and gives the results of dense matrices."""

import tracemalloc

import networkx as nx
import numpy as np
import pytest
import torch
from federations import FastClassifier, clients, loaders, silent_trainer
from scipy.sparse import coo_array

from lightning_fed import GossipStrategy, VirtualClock
from lightning_fed.aggregation.robust import CoordinateMedian
from lightning_fed.compat.storage.format_1_algorithms import resummed
from lightning_fed.compression import Layer, TopK
from lightning_fed.federation.exchange import mixing
from lightning_fed.federation.exchange.compressed_channel import CompressedChannel
from lightning_fed.federation.exchange.loopback import LoopbackExchange
from lightning_fed.federation.exchange.public_copies import PublicCopies
from lightning_fed.federation.exchange.robust_mixing import robust_mix_
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.topology import (
    ErdosRenyi,
    Exponential,
    OnePeerExponential,
    RandomRegular,
    Ring,
    Star,
    Torus,
    spectrum,
)
from lightning_fed.topology.mixing_matrix import restrict

N = 2500


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_mixing_allocates_less_than_one_byte_per_pair(dtype):
    exchange, rows = LoopbackExchange(Layout(N)), torch.randn(N, 3).to(dtype)
    exchange.keep_time(VirtualClock(), 0)
    expected = (rows.double() + rows.double().roll(1, 0) + rows.double().roll(-1, 0)) / 3
    tracemalloc.start()
    try:
        weights = Ring().sparse_weights(N)
        exchange.mix_(rows, weights)
        exchange.mix_(rows.clone(), restrict(weights, np.arange(N) % 7 > 0))
        if dtype == torch.float32:
            robust_mix_(CoordinateMedian(), rows.clone(), weights, exchange, (0, 0))
            channel = CompressedChannel(TopK(0.5), [Layer("all", torch.Size([3]))], rows, 0)
            PublicCopies(channel, weights, torch.zeros_like(rows)).publish(rows, exchange, 0)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < N * N
    torch.testing.assert_close(rows.double(), expected, rtol=0, atol=8 * torch.finfo(dtype).eps)


@pytest.mark.parametrize("topology", [Ring(), Torus(), Star(), RandomRegular(4), Exponential(), OnePeerExponential()])
@pytest.mark.parametrize("num_clients", [100, 128])
def test_the_iterative_spectral_gap_equals_the_dense_one(monkeypatch, topology, num_clients):
    dense = topology.spectral_gap(num_clients)
    monkeypatch.setattr(spectrum, "DENSE_CLIENTS", 0)
    assert topology.spectral_gap(num_clients) == pytest.approx(dense, rel=1e-6)


def test_the_spectral_gap_of_a_large_ring():
    assert Ring().spectral_gap(5000) == pytest.approx(2 / 3 * (1 - np.cos(2 * np.pi / 5000)), rel=1e-6)


def test_any_sparse_matrix_is_planned_like_the_dense_one():
    dense = ErdosRenyi(0.3).weights(20)
    rows, columns = np.nonzero(np.ones_like(dense))  # with explicit zeros, and every entry in two halves
    halves = coo_array((np.tile(dense.ravel() / 2, 2), (np.tile(rows, 2), np.tile(columns, 2))))
    for host in range(3):
        one, other = (mixing.plan_mixing(W, Layout(20, 3), host, torch.zeros(1, 1)) for W in (dense, halves))
        assert (one.columns, one.receive, one.most_remote) == (other.columns, other.receive, other.most_remote)
        assert one.sent_rows.tolist() == other.sent_rows.tolist() == ((dense != 0).sum(axis=0) - 1).tolist()
        assert torch.equal(one.weights.to_dense(), other.weights.to_dense())


def test_the_digest_of_format_1_sees_the_matrix_of_that_release():
    topology = ErdosRenyi(0.4)
    adjacency = nx.to_numpy_array(topology.graph(40))
    released = adjacency / (1 + np.maximum.outer(adjacency.sum(axis=1), adjacency.sum(axis=1)))
    np.fill_diagonal(released, 1 - released.sum(axis=1))
    assert resummed(topology.weights(40)).tobytes() == released.tobytes()


MEAN = np.full((4, 4), 0.25)


class DenseTopology(Ring):
    def weights(self, num_clients, round=0):
        return MEAN


class DenseStrategy(GossipStrategy):
    def weights(self, gossip_step):
        return MEAN


@pytest.mark.parametrize("kind, topology", [(GossipStrategy, DenseTopology()), (DenseStrategy, "ring")])
def test_overridden_dense_weights_are_used(kind, topology):
    strategy = kind(topology, num_clients=4)
    silent_trainer(strategy, max_epochs=1).fit(FastClassifier(), *loaders(clients(4)))
    assert strategy.consensus_distance() < 1e-6
