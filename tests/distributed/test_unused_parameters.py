"""The ranks of a client treat parameters that some of them do not use as DDP does with ``find_unused_parameters``."""

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import silent_trainer
from ranks import run_ranks
from torch import nn
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy
from lightning_fed.callbacks import SharpnessAware

STEPS = 8


class Branches(nn.Module):
    def __init__(self):
        super().__init__()
        self.common, self.optional = nn.Linear(4, 4), nn.Linear(4, 4)

    def forward(self, x, uses_optional):
        return self.common(self.optional(x) if uses_optional else x).tanh()


class Routed(pl.LightningModule):
    """Layers are used by one rank, by both or by neither. Weight decay tells a zero gradient from none."""

    def __init__(self):
        super().__init__()
        self.blocks = nn.ModuleList([Branches(), Branches()])
        self.heads = nn.ModuleDict({name: nn.Linear(4, 4) for name in "abcd"})

    def training_step(self, batch, batch_idx):
        x = torch.randn(3, 4, generator=torch.Generator().manual_seed(2 * batch_idx + self.global_rank))
        for number, block in enumerate(self.blocks):
            x = block(x, uses_optional=x[0, number] > 0)
        head = "abc"[(batch_idx + self.global_rank) % 3]
        return (self.heads[head](x) - 1).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9, weight_decay=0.1)


def train(strategy, accumulate, callbacks):
    torch.manual_seed(0)
    module = Routed()
    settings = {"devices": 2, "max_epochs": 1, "accumulate_grad_batches": accumulate, "callbacks": callbacks}
    silent_trainer(strategy, **settings).fit(module, DataLoader(torch.zeros(2 * STEPS, 1)))
    return nn.utils.parameters_to_vector(module.parameters()).detach().numpy()


def with_ddp_and_federated(shard):
    results = []
    for accumulate, sam in ((1, False), (2, False), (1, True)):
        client = FedAvgStrategy(num_clients=1, ranks_per_client=2, shard_client=shard)
        federated = train(client, accumulate, [SharpnessAware()] * sam)
        ddp = train("ddp_find_unused_parameters_true", accumulate, [SharpnessAware(m_sharpness=False)] * sam)
        results.append((federated, ddp))
    return results


@pytest.mark.parametrize("shard", [False, pytest.param(True, marks=pytest.mark.integration)])
def test_ranks_stay_equal_and_match_ddp(shard):
    if shard and not hasattr(torch.distributed.fsdp.FSDPModule, "set_reduce_scatter_unused_params"):
        pytest.skip("this version of FSDP cannot reduce unused parameters")
    for (first, ddp), (second, _) in zip(*run_ranks(2, with_ddp_and_federated, shard)):
        np.testing.assert_array_equal(first, second)
        np.testing.assert_allclose(first, ddp, rtol=0, atol=1e-6)


class Skipping(Routed):
    def __init__(self, skipped):
        super().__init__()
        self.skipped = skipped

    def training_step(self, batch, batch_idx):
        return self.skipped() if batch_idx % 3 == self.global_rank else super().training_step(batch, batch_idx)


def with_none_and_constant(sam):
    results = []
    for skipped in (lambda: None, lambda: torch.zeros((), requires_grad=True)):
        torch.manual_seed(0)
        module, client = Skipping(skipped), FedAvgStrategy(num_clients=1, ranks_per_client=2)
        trainer = silent_trainer(client, devices=2, max_epochs=1, callbacks=[SharpnessAware()] * sam)
        trainer.fit(module, DataLoader(torch.zeros(2 * STEPS, 1)))
        results.append(nn.utils.parameters_to_vector(module.parameters()).detach().numpy())
    return results


@pytest.mark.parametrize("sam", [False, True])
def test_a_rank_that_returns_none_contributes_no_gradient(sam):
    (first, constant), (second, _) = run_ranks(2, with_none_and_constant, sam)
    np.testing.assert_array_equal(first, second)
    np.testing.assert_array_equal(first, constant)
