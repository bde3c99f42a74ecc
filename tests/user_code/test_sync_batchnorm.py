"""Synchronized batch normalization covers the ranks of one client."""

import pytest
import torch
from federations import FastClassifier, clients, silent_trainer
from ranks import run_ranks
from torch import nn
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy


def fit(how, devices=1, ranks_per_client=1, **options):
    """Minibatches of 6 samples, and a last one of 3 or 5, which two ranks share unequally."""
    torch.manual_seed(0)
    module = FastClassifier(dropout=0.0)
    if how == "layer":
        module.net = nn.SyncBatchNorm.convert_sync_batchnorm(module.net)
    strategy = FedAvgStrategy(num_clients=2, ranks_per_client=ranks_per_client, seed=0, **options)
    trainer = silent_trainer(strategy, devices, max_epochs=2, sync_batchnorm=how == "flag")
    trainer.fit(module, DataLoader(clients(2, smallest=9), 6 // ranks_per_client))
    return torch.cat([value.flatten().float() for value in module.state_dict().values()]).tolist()


@pytest.mark.parametrize("how", ["flag", "layer"])
def test_one_rank_has_nothing_to_synchronize(how):
    before = nn.SyncBatchNorm.forward, nn.BatchNorm1d.forward
    assert fit(how) == fit(None)
    assert (nn.SyncBatchNorm.forward, nn.BatchNorm1d.forward) == before


def on_two_ranks():
    return [
        fit("flag", 2),
        fit("layer", 2),
        fit("flag", 2, 2),
        fit("layer", 2, 2),
        fit("flag", 2, 2, shard_client=True),
    ]


def test_ranks_of_a_client_equal_one_rank_and_clients_stay_apart():
    expected = fit(None)
    for found in run_ranks(2, on_two_ranks)[0]:
        assert found == pytest.approx(expected, abs=1e-5)
