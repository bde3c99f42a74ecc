"""All ranks start from rank 0's model, including its sparse buffers."""

import pytest
import torch
import torch.distributed as dist
from ranks import run_ranks

from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.module.initial_model import broadcast_module

pytestmark = pytest.mark.integration


def model_of(rank):
    torch.manual_seed(rank)
    model, adjacency = torch.nn.Linear(2, 2), torch.rand(3, 3).tril(rank)
    model.register_buffer("coo", adjacency.to_sparse())
    model.register_buffer("csr", adjacency.to_sparse_csr())
    model._ddp_params_and_buffers_to_ignore = ["bias"]
    return model


def check_broadcast():
    dist.init_process_group("cpu:gloo")  # a backend per device type
    rank = dist.get_rank()
    model = model_of(rank)
    broadcast_module(model, Ranks(rank, 2))
    expected = model_of(0).state_dict() | {"bias": model_of(rank).bias}
    torch.testing.assert_close(model.state_dict(), expected, rtol=0, atol=0)


def test_dense_and_sparse_tensors_come_from_rank_zero():
    run_ranks(2, check_broadcast)
