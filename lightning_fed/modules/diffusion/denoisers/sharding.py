"""Sharding of a diffusion module's networks with FSDP2."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import ExitStack

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh

from lightning_fed.autocast_copies import FreeAutocastCopies
from lightning_fed.fsdp import shard_blocks, sharded_parts


def shard_network(module: nn.Module, mesh: DeviceMesh) -> None:
    """Shard a network, starting from the first rank's weights as under DDP; a collective call."""
    broadcast(module.parameters(), mesh)
    shard_blocks(module, mesh)
    adapt_modes(module, mesh.device_type)


def adapt_modes(module: nn.Module, device_type: str) -> None:
    """Free autocast's copies of a module's weights, and run it under ``no_grad`` in place of inference mode.

    ``Trainer.validate`` uses inference mode on GPUs. FSDP keeps the tensors that it first gathers weights into, and
    training could not use inference tensors.
    """
    modes = ExitStack()

    @torch.compiler.disable
    def enter(*_: object) -> None:
        if torch.is_inference_mode_enabled():
            modes.enter_context(torch.inference_mode(False))
            modes.enter_context(torch.no_grad())
        if torch.is_autocast_enabled(device_type):
            modes.enter_context(FreeAutocastCopies())

    module.register_forward_pre_hook(enter, prepend=True)
    module.register_forward_hook(torch.compiler.disable(lambda *_: modes.close()), always_call=True)


def broadcast(tensors: Iterable[Tensor], mesh: DeviceMesh) -> None:
    """Give all ranks the first rank's values, with one tensor at a time on the device; a collective call."""
    for tensor in tensors:
        sent = tensor.detach().to(mesh.device_type).contiguous()
        dist.broadcast(sent, group=mesh.get_group(), group_src=0)
        tensor.data.copy_(sent)


def check_not_sharded(module: nn.Module, purpose: str) -> None:
    """Refuse a module of whose weights this rank has only a part.

    Raises:
        ValueError: with the way to full weights.
    """
    if sharded_parts(module):
        raise ValueError(
            f"{purpose} needs full weights, but these are sharded. Save a checkpoint under "
            "ModelParallelStrategy(save_distributed_checkpoint=False), and use the module that load_from_checkpoint "
            "returns."
        )
