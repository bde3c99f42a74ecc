"""The ranks that train one client together, each on a slice of its minibatch."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._utils import _unflatten_dense_tensors
from torch.autograd import Variable

from lightning_fed.features.sharding.shards import Sharding, StepRoot
from lightning_fed.fsdp import sharded_parts


def weigh_loss(output: Any, weight: float, sharding: Sharding) -> None:
    """FSDP averages the ranks' gradients equally, so weight a step's loss by this rank's share of the samples."""
    loss, factor = output.get("loss") if isinstance(output, Mapping) else output, weight * sharding.size

    def begin_backward(gradient: Tensor) -> Tensor:
        reduce_unused_parameters(sharding)
        return gradient * factor

    if loss is not None and loss.requires_grad:
        loss.register_hook(begin_backward)


def reduce_unused_parameters(sharding: Sharding) -> None:
    """In the running backward pass, let FSDP reduce zeros for parameters that this rank does not use.

    Parameters that no rank uses get no gradient, as under DDP. A block without any gradient on this rank is left alone:
    its collectives are out of order, which ``ShardChecks`` reports.
    """
    parts = sharded_parts(sharding.root) if sharding.root is not None else []
    if not parts or not hasattr(parts[0], "set_reduce_scatter_unused_params"):  # older versions of torch lack it
        return
    undo, used = ExitStack(), set()
    parameters: list[Tensor] = []

    def note_use(part: Any, number: int, _: Tensor) -> None:
        part.set_reduce_scatter_unused_params(True, recurse=False)
        used.add(number)

    for part in parts:
        groups = part._get_fsdp_state()._fsdp_param_groups
        undo.callback(part.set_reduce_scatter_unused_params, False, recurse=False)
        part.set_reduce_scatter_unused_params(isinstance(part, StepRoot), recurse=False)
        for each in (each for group in groups for each in group.fsdp_params):
            if (gathered := getattr(each, "_unsharded_param", None)) is not None and gathered.requires_grad:
                hook = partial(note_use, part, len(parameters))
                undo.callback(gathered.register_post_accumulate_grad_hook(hook).remove)
            parameters.append(each.sharded_param)
    had_none = {number for number, parameter in enumerate(parameters) if parameter.grad is None}

    def finish() -> None:
        undo.close()
        flags = torch.tensor([number in used for number in range(len(parameters))], dtype=torch.int32)
        users = sharding.reduce(flags.to(sharding.mesh.device_type, non_blocking=True))
        if filled := [number for number in had_none - used if parameters[number].grad is not None]:
            counts = users.tolist()
            for number in filled:
                if not counts[number]:
                    parameters[number].grad = None

    queue = Variable._execution_engine.queue_callback
    queue(lambda: queue(finish))  # after FSDP's own callback


def average_over_replicas(parameters: list[nn.Parameter], weight: float, group: dist.ProcessGroup) -> None:
    """Average the gradients inside one client, each replica weighted by its share of the minibatch's samples.

    As under DDP with ``find_unused_parameters``, a parameter that any replica has used gets a gradient on all of them.
    """
    gradients = [(torch.zeros_like(p) if p.grad is None else p.grad).reshape(-1) for p in parameters]
    flags = torch.tensor([p.grad is not None for p in parameters], dtype=gradients[0].dtype)
    flat = torch.cat([*gradients, flags.to(gradients[0].device, non_blocking=True)])
    means, users = flat[: -len(flags)].mul_(weight), flat[-len(flags) :]
    dist.all_reduce(flat, group=group)
    if any(p.grad is None and p.requires_grad for p in parameters):  # only then must the host wait for the device
        flags = users
    for parameter, mean, is_used in zip(parameters, _unflatten_dense_tensors(means, parameters), flags.tolist()):
        if is_used:
            parameter.grad = mean.to(parameter.dtype, copy=True)


class MeanOverReplicas(torch.autograd.Function):
    """The weighted mean of a tensor over the replicas, for a loss whose gradients are then averaged as above."""

    @staticmethod
    def forward(ctx: Any, value: Tensor, weight: float, group: dist.ProcessGroup) -> Tensor:
        ctx.weight, ctx.group = weight, group
        total = value * weight
        dist.all_reduce(total, group=group)
        return total

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None]:
        return MeanOverReplicas.apply(gradient, ctx.weight, ctx.group), None, None
