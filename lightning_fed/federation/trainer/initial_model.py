"""Gives every rank the initial model of rank 0."""

from __future__ import annotations

import torch
from torch import nn

from lightning_fed._lightning import _sync_module_states
from lightning_fed.federation.exchange.ranks import Ranks

IGNORED = "_ddp_params_and_buffers_to_ignore"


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
