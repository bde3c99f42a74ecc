"""Keeps the ranks of a sharded client in step during evaluation: each forward pass needs the shards of all of them."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from lightning_fed._lightning import LightningModule
from lightning_fed.features.sharding.shards import Sharding
from lightning_fed.second_pass import isolated

END = sys.maxsize


class Lockstep:
    """A rank whose data has ended repeats its last step without effect, until that of the others ends too."""

    def __init__(self, sharding: Sharding, module: LightningModule) -> None:
        self._sharding, self._module = sharding, module
        self._last: dict[int, Callable[[], Any]] = {}

    def before(self, step: Callable[[], Any], loader: int) -> None:
        """Wait until all ranks are at a step of this loader."""
        self._accompany(until=loader)
        self._last = {loader: step}

    def finish(self) -> None:
        """Wait until all ranks have evaluated all loaders."""
        self._accompany(until=END)
        self._last = {}

    def _accompany(self, until: int) -> None:
        while (loader := int(self._sharding.reduce(torch.tensor([until]), dist.ReduceOp.MIN))) < until:
            if loader not in self._last:
                raise ValueError(
                    f"Evaluation loader {loader} gives this rank no minibatch, but the ranks of a sharded client run "
                    "each step together. Set drop_last=False, or give each rank some data."
                )
            with isolated(self._module):
                self._last[loader]()
