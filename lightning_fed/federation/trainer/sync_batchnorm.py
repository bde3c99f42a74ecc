"""Synchronized batch normalization over the ranks of one client, and never across clients."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.steps.replicas import MeanOverReplicas
from lightning_fed.federation.steps.single_samples import normalize


def batch_norm_within_clients(fit: Fit, all_layers: bool, patches: Patches) -> None:
    """Let ``nn.SyncBatchNorm`` use the client's ranks instead of the default process group.

    Args:
        fit: whose clients.
        all_layers: whether other batch normalization layers are synchronized too, as with ``sync_batchnorm=True``.
        patches: that end with the strategy's teardown.
    """
    plain, group, sharding = _BatchNorm.forward, fit.federation.ranks.replicas, fit.federation.sharding

    def forward(layer: _BatchNorm, input: Tensor) -> Tensor:
        part = fit.joint_step.local.part if layer.training and fit.has_joint_step else None
        if part is None or group is None:
            return plain(layer, input)
        output = synchronized(layer, input, sharding.pending_weight(fit.joint_step.local.passes.weight), group)
        return normalize(layer, plain, input) if output is None else output

    patches.set(nn.SyncBatchNorm, "forward", plain if group is None else forward)
    if all_layers and group is not None:
        patches.set(_BatchNorm, "forward", forward)


def synchronized(layer: _BatchNorm, input: Tensor, weight: float, group: dist.ProcessGroup) -> Tensor | None:
    """Normalize ``[batch, channels, ...]`` with the statistics of the whole group, and update the running ones.

    Args:
        layer: in training mode.
        input: this rank's part of the minibatch.
        weight: by which this rank's gradients will be multiplied; 0 if its samples are padding.
        group: the ranks of the client.

    Returns:
        None if the whole group has only one value per channel, and so no variance.
    """
    layer._check_input_dim(input)
    x, shape = input.to(torch.promote_types(input.dtype, torch.float32)), (-1, *[1] * (input.dim() - 2))
    variance, mean = (each.double() for each in torch.var_mean(x, [0, *range(2, x.dim())], correction=0))
    sums = torch.stack([torch.ones_like(mean), mean, variance + mean.square()]) * (x.numel() // x.shape[1])
    count, total, squares = MeanOverReplicas.apply(sums * (1 / weight if weight else 0), weight, group)
    count = count.detach().round()
    if x.numel() == x.shape[1] and count[0] == 1:
        return None
    mean = total / count
    variance = (squares / count - mean.square()).clamp(min=0)
    if layer.track_running_stats:
        update_running_statistics(layer, mean, variance * count / (count - 1).clamp(min=1))
    y = (x - mean.to(x).view(shape)) * torch.rsqrt(variance + layer.eps).to(x).view(shape)
    y = y if layer.weight is None else y * layer.weight.view(shape)
    return (y if layer.bias is None else y + layer.bias.view(shape)).to(input.dtype)


@torch.no_grad()
def update_running_statistics(layer: _BatchNorm, mean: Tensor, variance: Tensor) -> None:
    assert layer.num_batches_tracked is not None
    layer.num_batches_tracked.add_(1)
    momentum = 1 / float(layer.num_batches_tracked) if layer.momentum is None else layer.momentum
    for running, new in ((layer.running_mean, mean), (layer.running_var, variance)):
        if running is not None:
            running.lerp_(new.to(running), momentum)
