"""Gives every rank the same initial model, or checks that they have it."""

from __future__ import annotations

import hashlib
import warnings
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lightning_fed._lightning import _sync_module_states
from lightning_fed.federation.clients.rows import ModuleBuffers, names_like
from lightning_fed.federation.clients.values import strided_parts
from lightning_fed.federation.exchange.process_groups import communication_device
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.launch.agreement import require_agreement
from lightning_fed.module_state.tensor_subclasses import is_sharded, local_part

IGNORED = "_ddp_params_and_buffers_to_ignore"
LOCAL = "To keep each site's own buffers, such as class weights, set float_buffers='local' or use persistent=False."
SAME_START = (
    "These ranks have a different initial model. Call seed_everything(...) before creating the module, and use the "
    "same ckpt_path on all ranks."
)


def common_tensors(module: nn.Module, federation: Federation) -> dict[str, Tensor]:
    """The parameters and buffers that all ranks must have; at sites, without the personalized and local ones."""
    policy, are_sites = federation.policy, federation.ranks.are_sites
    tensors: dict[str, Tensor] = dict(module.named_parameters())
    personal = names_like(policy.own_parameters, list(tensors), "own_parameters") if are_sites else ()
    kinds = (True, False) if not are_sites else (True,) if policy.float_buffers == "mix" else ()
    in_rows = {id(buffer) for floating in kinds for buffer in ModuleBuffers(module, floating).tensors}
    tensors |= {name: buffer for name, buffer in module.named_buffers() if id(buffer) in in_rows}
    left_out = {*personal, *getattr(module, IGNORED, ())}
    return {name: each for name, each in tensors.items() if name not in left_out and not nn.parameter.is_lazy(each)}


def start_alike(module: nn.Module, federation: Federation, fitting: bool, resumes: bool) -> None:
    """Copy rank 0's model to all ranks, or compare the models with fault tolerance; a collective call.

    Raises:
        ValueError: if fault-tolerant ranks differ.
    """
    ranks, peers = federation.ranks, federation.peers
    if ranks.are_sites:
        everything = {**dict(module.named_parameters()), **dict(module.named_buffers())}
        broadcast_differences(everything, ranks.site)
        if not fitting or resumes:  # a frozen momentum teacher is then the site's own
            return
        if not ranks.is_elastic:
            replaced = broadcast_differences(common_tensors(module, federation), ranks)
            if buffers := [name for name, _ in module.named_buffers() if name in replaced]:
                warnings.warn(
                    f"The buffers {buffers[:5]} differ between sites, and all use site 0's. {LOCAL}", stacklevel=2
                )
        else:
            digests = {
                f"{name} with the checksum": digest_of(t) for name, t in common_tensors(module, federation).items()
            }
            require_agreement(federation, "initial model", digests, f"{SAME_START} {LOCAL}")
    elif federation.sharding is not None:  # the module may be on the host, or sharded already
        everything = {**dict(module.named_parameters()), **dict(module.named_buffers())}
        broadcast_differences({name: t for name, t in everything.items() if not is_sharded(t)}, ranks)
        exchange: Any = federation.exchange
        same_shard = Ranks(exchange.host, federation.layout.num_hosts, ranks.device, group=exchange.group)
        broadcast_differences({name: local_part(t) for name, t in everything.items() if is_sharded(t)}, same_shard)
    elif peers is not None:
        if not (peers.has_returned and resumes):  # which may have found a newer checkpoint
            digest = digest_of(*(value for value in module.state_dict().values() if isinstance(value, Tensor)))
            require_agreement(federation, "initial model", {"a model with the checksum": digest}, SAME_START)
    elif ranks.world_size > 1 and not ranks.is_elastic:
        broadcast_module(module, ranks)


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
