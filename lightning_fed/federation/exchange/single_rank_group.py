"""A ``torch.distributed`` backend for one rank, whose collectives only copy inputs to outputs.

Unlike gloo and NCCL it has no sockets, threads or device memory, takes tensors of any device, and works after a fork.
"""

from __future__ import annotations

import sys
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import _create_work_from_future

BACKEND = "single_rank"


def completed(result: Any) -> dist.Work:
    future: torch.futures.Future[Any] = torch.futures.Future()
    future.set_result(result)
    return _create_work_from_future(future)


def leaves(tensors: Any) -> list[Tensor]:
    """The tensors in nested lists."""
    return [tensors] if isinstance(tensors, Tensor) else [leaf for part in tensors for leaf in leaves(part)]


def _keep(group: dist.ProcessGroup, tensors: Any = (), *options: Any, **named_options: Any) -> dist.Work:
    """A collective that works in place."""
    return completed(leaves(tensors) if isinstance(tensors, (list, Tensor)) else [])


@torch.no_grad()
def _copy(group: dist.ProcessGroup, outputs: Any, inputs: Any, *options: Any, **named_options: Any) -> dist.Work:
    """A collective with separate outputs."""
    for output, tensor in zip(leaves(outputs), leaves(inputs), strict=True):
        output.copy_(tensor.reshape(output.shape))
    return completed(leaves(outputs))


keep: Any = _keep  # they stand for methods of many signatures
copy: Any = _copy


class SingleRankGroup(dist.ProcessGroup):
    """The group of this process alone. Some collectives have several names, which depend on the version of torch."""

    allreduce = allreduce_coalesced = barrier = broadcast = reduce = keep
    allgather = allgather_coalesced = gather = gather_single = scatter = reduce_scatter = alltoall = copy
    all_gather_single = _allgather_base = all_gather_single_coalesced = allgather_into_tensor_coalesced = copy
    reduce_scatter_single = _reduce_scatter_base = all_to_all_single = alltoall_base = copy
    reduce_scatter_single_coalesced = reduce_scatter_tensor_coalesced = copy

    def getBackendName(self) -> str:
        return BACKEND

    @property
    def group_name(self) -> Any:
        return dist.distributed_c10d._world.pg_names[self]


def init_single_rank_group() -> None:
    """Create the default process group."""
    if BACKEND not in dist.Backend.backend_list:
        create: Any = SingleRankGroup  # torch's stubs lack the constructor for subclasses
        dist.Backend.register_backend(BACKEND, lambda *_: create(0, 1), devices=["cpu", "cuda"])
    excepthook = sys.excepthook
    dist.init_process_group(BACKEND, store=dist.HashStore(), rank=0, world_size=1)
    sys.excepthook = excepthook  # torch wraps it for good, to prefix tracebacks with the rank


def has_single_rank_group() -> bool:
    """Whether the default process group is of this backend."""
    return isinstance(dist.group.WORLD, SingleRankGroup)
