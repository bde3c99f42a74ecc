"""Streams and per-client loaders on two ranks."""

import os
from functools import partial

import pytest
import torch
from data_sources import fit, numbers, stream, table, unequal_streams, weights
from elastic_ranks import ElasticRanks
from ranks import run_ranks
from torch.utils.data import DataLoader

from lightning_fed import DFedSAMStrategy, EControlStrategy, FedAvgStrategy, GossipStrategy, MoDeSTStrategy
from lightning_fed.data import ClientLoaders

pytestmark = pytest.mark.integration
fedavg = partial(FedAvgStrategy, num_clients=3, seed=1)
modest = partial(MoDeSTStrategy, num_clients=3, sample_size=2, num_aggregators=1, seed=1)
CASES = [
    (partial(fedavg, cohort_size=1, local_steps=2), stream),
    (partial(fedavg, cohort_size=2), unequal_streams),
    (partial(DFedSAMStrategy, num_clients=3, local_epochs=2, seed=1), stream),
    (partial(EControlStrategy, num_clients=3, seed=1), unequal_streams),
    (modest, unequal_streams),
]


def on_two_ranks(folder):
    rank, fit_here = int(os.environ["RANK"]), partial(fit, devices=2)
    results = []
    for number, (strategy, data) in enumerate(CASES):
        results.append(weights(fit_here(strategy(), data(), save=folder / str(number))))
        assert weights(fit_here(strategy(), data(), resume=folder / f"{number}/step=3.ckpt")) == results[-1]

    sharded = partial(stream, (12, 30)[rank], rank, 2)
    trainer = fit_here(fedavg(), sharded(), sharded(), save=folder / "sharded")
    assert sorted(n for seen in numbers(trainer).values() for n in seen) == sorted(
        2 * [*range(rank, (12, 30)[rank], 2)]
    )
    assert trainer.callback_metrics["total"] == sum(range(0, 12, 2)) + sum(range(1, 30, 2))
    assert weights(fit_here(fedavg(), sharded(), resume=folder / "sharded/step=1.ckpt")) == weights(trainer)

    built = []
    common = DataLoader(torch.arange(19.0).split(4), batch_size=None)
    trainer = fit_here(fedavg(), ClientLoaders(lambda client: built.append(client) or stream()), common)
    assert built == list(trainer.strategy.exchange.clients) and trainer.callback_metrics["total"] == 171
    metrics = fit_here(fedavg(evaluate="both"), stream(), unequal_streams()).callback_metrics
    assert [metrics[f"total{end}"] for end in ("", "/clients_min", "/clients_max")] == [2037, 3, 1628]
    metrics = fit_here(fedavg(evaluate="both"), stream(), stream()).callback_metrics
    assert metrics["total"] == metrics["total/clients_min"] == 171

    with pytest.raises(ValueError, match="client 2 has no training data"):
        fit_here(fedavg(), ClientLoaders([stream(), stream(), stream(0)]))
    return results, weights(fit_here(fedavg(ranks_per_client=2), tables(batch_size=2)))


def tables(batch_size):
    return ClientLoaders([DataLoader(table(size), batch_size) for size in (5, 7, 8)])


def test_two_ranks_train_like_one(tmp_path):
    (results, data_parallel), _ = run_ranks(2, on_two_ranks, tmp_path)
    for number, (strategy, data) in enumerate(CASES):
        for resume in (None, tmp_path / f"{number}/step=3.ckpt"):
            assert weights(fit(strategy(), data(), resume=resume)) == pytest.approx(results[number], abs=1e-6)
    assert weights(fit(fedavg(), tables(batch_size=4))) == pytest.approx(data_parallel, abs=1e-6)


def with_fault_tolerance(strategy):
    return numbers(fit(strategy(on_peer_loss="drop"), stream(), devices=2))


@pytest.mark.parametrize("strategy", [partial(GossipStrategy, num_clients=3), modest])
def test_fault_tolerant_clients_keep_their_share_of_a_stream(strategy):
    with ElasticRanks(2, with_fault_tolerance, strategy) as ranks:
        first, second = ranks.results().values()
    assert len(first | second) >= 2
    for client, seen in (first | second).items():
        assert set(seen) == {n for n in range(19) if n // 2 % 3 == client}


def full_batch_with_fault_tolerance():
    loader = DataLoader([torch.arange(2.0)], batch_size=None)
    return numbers(fit(GossipStrategy(num_clients=3, on_peer_loss="drop"), loader, devices=2))


def test_fault_tolerant_clients_all_get_a_single_batch():
    with ElasticRanks(2, full_batch_with_fault_tolerance) as ranks:
        first, second = ranks.results().values()
    assert first | second == {client: [0, 1] * 2 for client in range(3)}
