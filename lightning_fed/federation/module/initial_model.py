"""Gives every rank the same initial model, or checks that they have it."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lightning_fed._lightning import _sync_module_states
from lightning_fed.federation.clients.module_buffers import ModuleBuffers
from lightning_fed.federation.clients.values import strided_parts
from lightning_fed.federation.exchange.process_groups import communication_device
from lightning_fed.federation.exchange.ranks import Ranks

IGNORED = "_ddp_params_and_buffers_to_ignore"


def common_tensors(module: nn.Module, kinds: Sequence[bool] = (True, False)) -> dict[str, Tensor]:
    """The parameters and buffers that all ranks must have; ``kinds`` selects float (True) and integer buffers."""
    tensors: dict[str, Tensor] = dict(module.named_parameters())
    in_rows = {id(buffer) for floating in kinds for buffer in ModuleBuffers(module, floating).tensors}
    tensors |= {name: buffer for name, buffer in module.named_buffers() if id(buffer) in in_rows}
    left_out = {*getattr(module, IGNORED, ())}
    return {name: each for name, each in tensors.items() if name not in left_out and not nn.parameter.is_lazy(each)}


def digest_of(*tensors: Tensor) -> str:
    """A short hash of the tensors' bytes."""
    digest = hashlib.sha256()
    for part in (part for tensor in tensors for part in strided_parts(tensor)):
        digest.update(part.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().data)
    return digest.hexdigest()[:16]


@torch.no_grad()
def broadcast_differences(tensors: dict[str, Tensor], ranks: Ranks) -> list[str]:
    """Copy only those dense tensors of the first rank that differ elsewhere, and return their names."""
    if ranks.world_size == 1:
        return []
    dense = {name: t for name, t in tensors.items() if not nn.parameter.is_lazy(t) and t.layout == torch.strided}
    digests = zip(*ranks.gather_plain([*map(digest_of, dense.values())]))
    differing = [name for name, of_ranks in zip(dense, digests) if len({*of_ranks}) > 1]
    for name in differing:
        message = dense[name].detach().to(communication_device(ranks.device, ranks.group)).contiguous()
        dist.broadcast(message.view(-1).view(torch.uint8), group=ranks.group, group_src=0)
        dense[name].copy_(message)
    return differing


@torch.no_grad()
def broadcast_module(module: nn.Module, ranks: Ranks) -> None:
    """Copy rank 0's parameters and buffers to all ranks; collective.

    Backends cannot broadcast sparse tensors, whose sizes may also differ between ranks, so these are serialized.
    """
    ignored = set(getattr(module, IGNORED, ()))
    tensors = dict([*module.named_parameters(), *module.named_buffers(remove_duplicate=False)])
    sparse = {name: value for name, value in tensors.items() if value.layout != torch.strided and name not in ignored}
    holder = nn.ModuleDict({"module": module})  # carries the longer list, so that the user's stays as it is
    setattr(holder, IGNORED, [f"module.{name}" for name in (*ignored, *sparse)])
    _sync_module_states(holder)
    if not sparse:
        return
    received = ranks.gather_files(sparse if ranks.global_rank == 0 else {})
    for name, tensor in sparse.items():
        value = received[name].to(tensor.device)
        if tensor.is_sparse or isinstance(tensor, nn.Parameter):
            tensor.copy_(value)
        else:  # compressed layouts cannot change their number of entries in place
            owner, _, key = name.rpartition(".")
            setattr(module.get_submodule(owner), key, value)
