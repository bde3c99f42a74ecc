"""Process groups under NCCL's rules: set-up, timeouts, overlapped transfers."""

from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from gpu.emulation import nccl
from gpu.processes import run_gpu_ranks
from gpu.training import fit, strategy

pytestmark = pytest.mark.gpu
TIMEOUT = timedelta(hours=2)


def groups_of_fit(name):
    federation = fit(strategy(name, ranks_per_client=2, timeout=TIMEOUT), devices=4).strategy.federation
    return federation.exchange.group, federation.ranks.replicas, federation.exchange._background


def check_subgroups():
    groups = groups_of_fit("co2")
    rank = dist.get_rank()
    across, within = [rank % 2, rank % 2 + 2], sorted([rank, rank ^ 1])
    assert [*map(dist.get_process_group_ranks, groups)] == [across, within, across]
    assert [*map(dist.get_backend, groups)] == ["nccl", "nccl", "gloo"]
    assert {group._get_backend(torch.device("cuda")).options._timeout for group in groups} == {TIMEOUT}
    for name in ("choco", "beer"):
        assert groups_of_fit(name) == groups, "a later Trainer must reuse the communicators"
    assert not nccl.in_flight
    dist.barrier()
    dist.destroy_process_group()


def test_subgroups_have_the_timeout_and_are_reused():
    run_gpu_ranks(4, check_subgroups)


def break_the_rules():
    dist.init_process_group("nccl")
    other, tensor = dist.new_group([0]), torch.ones(2, device="cuda")
    with pytest.raises(AssertionError, match="no collective came first"):
        other.send([tensor], 0, 0)
    work = dist.all_reduce(tensor, async_op=True)
    with pytest.raises(AssertionError, match="two groups"):
        dist.all_reduce(tensor, group=other)
    work.wait()
    with pytest.raises(AssertionError, match="all ranks must split"):
        dist.new_group([0], use_local_synchronization=True)


def test_the_emulation_enforces_the_rules_for_communicators():
    run_gpu_ranks(1, break_the_rules, emulated=True)
