"""The ranks that train one client together, each on a slice of its minibatch."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._utils import _unflatten_dense_tensors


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
