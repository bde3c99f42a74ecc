"""The exchange between real ranks keeps the same contract as the one within a process."""

from __future__ import annotations

import os

import numpy as np
import pytest
import torch
import torch.distributed as dist
from exchange_contract import check_exchange
from marks import each_value
from ranks import run_ranks

from lightning_fed.federation.exchange import collective
from lightning_fed.federation.exchange.collective import CollectiveExchange
from lightning_fed.federation.exchange.mixing import COLUMNS_PER_BLOCK
from lightning_fed.federation.plan.layout import Layout

pytestmark = pytest.mark.integration


def contract_on_this_rank(dtype: torch.dtype) -> None:
    world_size, rank = int(os.environ["WORLD_SIZE"]), int(os.environ["RANK"])
    dist.init_process_group("gloo", rank=rank, world_size=world_size)
    assert dist.group.WORLD is not None
    for num_clients, width in ((world_size, 37), (13, 1), (64, COLUMNS_PER_BLOCK[1] + 5)):
        exchange = CollectiveExchange(Layout(num_clients, world_size), rank, dist.group.WORLD)
        check_exchange(exchange, width, dtype)


@each_value(world_size=[2, 4], dtype=[torch.float32, torch.float64, torch.bfloat16])
def test_ranks_keep_the_contract(dtype: torch.dtype, world_size: int) -> None:
    run_ranks(world_size, contract_on_this_rank, dtype)


def meet_while_a_mean_is_under_way() -> None:
    world_size, rank = int(os.environ["WORLD_SIZE"]), int(os.environ["RANK"])
    dist.init_process_group("gloo", rank=rank, world_size=world_size)
    assert dist.group.WORLD is not None
    exchange = CollectiveExchange(Layout(world_size, world_size), rank, dist.group.WORLD)
    rows, weights = torch.full((1, 1000), float(rank)), np.full(world_size, 1 / world_size)
    exchange.begin_mean(rows, weights)()
    if rank == 0:  # in another order than the others: neither may wait for the other, or be taken for it
        receive = exchange.begin_mean(rows, weights)
    total = exchange.sum(torch.ones(1))
    if rank > 0:
        receive = exchange.begin_mean(rows, weights)
    assert total == world_size and torch.equal(receive(), torch.full((1000,), (world_size - 1) / 2))


@pytest.mark.parametrize("world_size", [2, 4])
def test_nobody_waits_for_a_mean_that_is_under_way(world_size: int) -> None:
    run_ranks(world_size, meet_while_a_mean_is_under_way)


def mix_a_star_in_blocks():
    rank = int(os.environ["RANK"])
    dist.init_process_group("gloo", rank=rank, world_size=3)
    collective.REMOTE_BLOCK_BYTES = 160
    weights = np.array([[2, 1, 1], [1, 3, 0], [1, 0, 3]]) / 4
    rows = torch.arange(300.0).view(3, 100)
    mine = rows[[rank]]
    CollectiveExchange(Layout(3, 3), rank, dist.group.WORLD).mix_(mine, weights)
    assert torch.equal(mine[0], torch.from_numpy(weights[rank]).float() @ rows)
    dist.barrier()


def test_ranks_of_different_degree_split_large_models_alike():
    run_ranks(3, mix_a_star_in_blocks)
