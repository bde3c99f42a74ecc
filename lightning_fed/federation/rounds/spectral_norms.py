"""Adapts the buffers of spectral normalization to the averaged weights."""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import parametrize
from torch.nn.utils.spectral_norm import SpectralNorm

from lightning_fed.federation.clients.placement import moved
from lightning_fed.federation.federation import Federation

POWER_ITERATIONS = 30


def was_settled(federation: Federation, buffers: Tensor) -> bool:
    """Whether the norms' vectors are those of the last model, as in a layer that steps run in evaluation mode."""
    bank = federation.bank
    layers = [iterate.args[0] for iterate in power_iterations(bank.module)]
    if not (layers and (federation.round or federation.joint_index)):
        return False
    vectors, sizes = {buffer for layer in layers for buffer in layer.buffers()}, [x.size for x in bank.buffer_layers]
    parts = zip(bank.buffers.tensors, bank.consensus[1].split(sizes), buffers.split(sizes)) if sizes else ()
    return all(torch.equal(last, now.to(last)) for buffer, last, now in parts if buffer in vectors)


def settle_norms(federation: Federation, ends_epoch: bool, iterates: bool) -> None:
    """Make unit vectors of means of some, and let power iterations find the singular vectors of mean weights.

    The latter are buffers of ``spectral_norm``, new and old, and serve only to evaluate and save this model.
    """
    bank = federation.bank
    iterations = power_iterations(bank.module) if iterates else []
    if federation.num_clients == 1 or not (iterations or bank.unit_vectors):
        return
    before = bank.consensus[1].clone()
    # A covariance that starts as the identity has unit vectors only until a client trains.
    bank.unit_vectors.kept_by(bank.buffers.matrix, federation.ranks.site.gather_plain).restore(bank.consensus[1])
    changed = before != bank.consensus[1]
    if ends_epoch and bool(changed.any()):
        federation.algorithm.overwrite_buffers(*moved((changed, bank.consensus[1]), bank.placement.storage))
    bank.rows.align()
    with torch.no_grad():
        for iterate in iterations * POWER_ITERATIONS:
            iterate()
    bank.absorb()
    federation.consensus.settled = bank.consensus[1].clone()
    bank.seal()


def power_iterations(module: nn.Module) -> list[partial[Any]]:
    """What takes a step of the power iteration of each layer with a spectral norm, which is its first argument."""
    found: list[partial[Any]] = []
    for part in module.modules():
        hooks = part._forward_pre_hooks.values()
        found += [partial(hook.compute_weight, part, True) for hook in hooks if isinstance(hook, SpectralNorm)]
        if parametrize.is_parametrized(part):
            for name, chain in part.parametrizations.items():  # type: ignore[union-attr,operator]
                if any(buffer.is_floating_point() for buffer in chain.buffers()):
                    found.append(partial(compute_in_training, part, name, chain))
    return found


def compute_in_training(part: nn.Module, name: str, chain: nn.Module) -> None:
    """Compute a parametrized weight as a training step does, which takes a step of its power iteration."""
    was_training = chain.training
    chain.train()
    getattr(part, name)
    chain.train(was_training)
