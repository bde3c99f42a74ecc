"""Parameters that an algorithm trains beside the module's own, such as a second head or a hypernetwork."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import nn
from torch.optim import Optimizer

from lightning_fed._lightning import LightningModule, isolate_rng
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
        try:
            yield
        finally:
            delattr(owner, AUXILIARY)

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

    def join(self, owner: LightningModule, optimizers: Sequence[Optimizer]) -> None:
        """Add its parameters to the parameter group of the module's last trained parameter."""
        if self.module is None:
            return
        groups = {id(each): group for one in optimizers for group in one.param_groups for each in group["params"]}
        group = next(groups[id(each)] for each in reversed([*owner.parameters()]) if id(each) in groups)
        for name, parameter in self.module.named_parameters(AUXILIARY):
            group["params"].append(parameter)
            group.get("param_names", []).append(name)
