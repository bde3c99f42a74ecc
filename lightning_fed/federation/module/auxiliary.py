"""Parameters that an algorithm trains beside the module's own, such as a second head or a hypernetwork."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from lightning_fed._lightning import LightningModule, WeightAveraging, isolate_rng
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.algorithm import AUXILIARY
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.randomness import Stream, derive_seed, seed_generators


class Auxiliary:
    """Makes an algorithm's auxiliary module a child of the user's module while the Trainer runs.

    Attributes:
        module: the auxiliary module; None if the algorithm has none.
    """

    def __init__(self) -> None:
        self.module: nn.Module | None = None
        self._owner: LightningModule | None = None

    @contextmanager
    def attached(self, owner: LightningModule, federation: Federation) -> Iterator[None]:
        """It is created once per module, from the federation's seed."""
        if owner is not self._owner:
            with isolate_rng(include_cuda=False), torch.inference_mode(False):
                seed_generators(derive_seed(Stream.MODEL, federation.seed), torch.device("cpu"))
                self.module, self._owner = federation.algorithm.auxiliary_module(owner), owner
        if self.module is None:
            yield
            return
        like = next((each for each in owner.parameters() if each.requires_grad), torch.empty(0, device=owner.device))
        with torch.inference_mode(False):
            owner.add_module(AUXILIARY, self.module.to(like.device, like.dtype))

        def without_it(function: Callable[[LightningModule], None], module: LightningModule) -> None:
            with self.hidden(owner):
                function(module)

        with Patches() as patches:
            patches.callback(delattr, owner, AUXILIARY)
            callbacks: list[Any] = owner.trainer.callbacks  # type: ignore[attr-defined]
            for callback in callbacks:  # an average pairs tensors by position, and its copy of the module is older
                if isinstance(callback, WeightAveraging) and callback._average_model is not None:
                    patches.wrap(callback, "_swap_models", without_it)
                    patches.wrap(callback, "_copy_average_to_current", without_it)
                    patches.hide_from_copies(callback._average_model)
                    patches.wrap(callback._average_model, "update_parameters", without_it)
            yield

    @contextmanager
    def hidden(self, owner: LightningModule) -> Iterator[None]:
        """Inside, the user's code sees only its own parameters."""
        if self.module is not None:
            delattr(owner, AUXILIARY)
        try:
            yield
        finally:
            if self.module is not None:
                owner.add_module(AUXILIARY, self.module)


def join_auxiliary(owner: LightningModule, optimizers: Sequence[Optimizer]) -> None:
    """Add an auxiliary module's parameters to the parameter group of the module's last trained parameter."""
    groups = {id(each): group for one in optimizers for group in one.param_groups for each in group["params"]}
    named = getattr(owner, AUXILIARY, nn.Module()).named_parameters(AUXILIARY)
    if missing := {name: parameter for name, parameter in named if id(parameter) not in groups}:
        group = next(groups[id(each)] for each in reversed([*owner.parameters()]) if id(each) in groups)
        group["params"] += missing.values()
        group.get("param_names", []).extend(missing)
