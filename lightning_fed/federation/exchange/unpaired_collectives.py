"""Answers a step's collective calls that no other rank would join, as if every rank had that step's minibatch."""

from __future__ import annotations

from collections.abc import Callable
from functools import partialmethod
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.exchange.single_rank_group import completed


def intercept_collectives(is_alone: Callable[[], bool], patches: Patches) -> None:
    """Ask before each common collective of the default process group whether to answer it on this rank."""

    def call(group: Any, name: str, collective: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if group is dist.group.WORLD and is_alone() and name in ALONE:
            return ALONE[name](dist.get_world_size(), *args, **kwargs)
        return collective(group, *args, **kwargs)

    for name in vars(dist.ProcessGroup).keys() & {*ALONE, "broadcast"}:
        patches.set(dist.ProcessGroup, name, partialmethod(call, name, getattr(dist.ProcessGroup, name)))


def has_unequal_clients(local: Any) -> bool:
    """Whether the ranks train different numbers of clients in the present joint step of a ``LocalStep``."""
    federation, joint = local.federation, local.joint
    ranks, sampler = federation.ranks, federation.sampler
    is_one_cluster = ranks.site.world_size == ranks.world_size == federation.layout.num_hosts
    if joint is None or not is_one_cluster:
        return False
    turns = sampler.turns_in(joint.round)
    index = joint.index - sum(map(sampler.joint_steps_for, turns[: joint.phase]))
    cohort, now = np.flatnonzero(turns.any(axis=0)), turns[joint.phase]
    shares = (federation.exchange.share_of(cohort, host) for host in range(ranks.world_size))
    lengths = ([sampler.work.batches_per_phase(sampler.sizes[each], now[each]) for each in share] for share in shares)
    return len({sum(index < length for length in of_host) for of_host in lengths}) > 1


def all_reduce(size: int, tensors: list[Tensor], options: Any = None) -> dist.Work:
    operation = dist.ReduceOp.SUM if options is None else options.reduceOp
    for tensor in tensors:
        if operation == dist.ReduceOp.SUM and tensor.dtype != torch.bool:
            tensor.data.mul_(size)
        elif operation == dist.ReduceOp.PRODUCT and tensor.dtype != torch.bool:
            tensor.data.pow_(size)
    return completed(tensors)


def all_gather(size: int, outputs: list[list[Tensor]], inputs: list[Tensor], options: Any = None) -> dist.Work:
    for output in outputs[0]:
        output.data.copy_(inputs[0].detach().reshape(output.shape))
    return completed(outputs[0])


def all_gather_into(size: int, output: Tensor, own: Tensor, options: Any = None) -> dist.Work:
    output.data.view(size, -1).copy_(own.detach().reshape(1, -1))
    return completed([output])


# By the method of a process group. A broadcast has no answer: only its source has the value.
ALONE: dict[str, Callable[..., dist.Work]] = {
    "allreduce": all_reduce,
    "allgather": all_gather,
    "all_gather_single": all_gather_into,
    "_allgather_base": all_gather_into,
    "barrier": lambda *_, **__: completed([]),
}
