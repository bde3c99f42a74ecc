"""Finds the weights in clients' models that the user keeps fixed, for strategies that change weights themselves."""

from __future__ import annotations

from collections.abc import Collection

import torch
from torch import Tensor

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.strategy import FederatedStrategy


def untrained_names(strategy: FederatedStrategy) -> set[str]:
    """The parameters that are frozen now, or that no optimizer holds."""
    held = {each for optimizer in strategy.optimizers for group in optimizer.param_groups for each in group["params"]}
    named = strategy.bank.named_parameters()
    return {name for name, each in named if not each.requires_grad or (held and each not in held)}


def trained_mask(strategy: FederatedStrategy, model: Tensor) -> Tensor:
    """Ones in the shape of a model ``[P]``, and zeros for its untrained parameters."""
    named = strategy.parameters_in(mask := torch.ones_like(model))
    for name in untrained_names(strategy) & named.keys():
        named[name].zero_()
    return mask


def warn_of_untrained(strategy: FederatedStrategy, cause: str, changed: Collection[str] | None = None) -> None:
    """Warn if ``cause`` changes such a parameter; by default it changes all shared ones."""
    changed = [layer.name for layer in strategy.bank.shared_layers] if changed is None else changed
    if names := sorted(untrained_names(strategy).intersection(changed)):
        rank_zero_warn(
            f"{cause} also changes {names[:3]}, which the optimizer does not train. To keep a layer fixed, call "
            "requires_grad_(False) on it before the fit."
        )
