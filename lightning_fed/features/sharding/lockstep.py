"""Keeps the ranks of a sharded client in step during evaluation: each forward pass needs the shards of all of them."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from lightning_fed.features.sharding.shards import sharding_of
from lightning_fed.federation.rounds.evaluation import Evaluation
from lightning_fed.second_pass import isolated

END = sys.maxsize


class ShardedEvaluation(Evaluation):
    """A rank whose data has ended repeats its last step without effect, until that of the others ends too."""

    _last: dict[int, Callable[[], Any]] = {}

    def step(self, step: Callable[..., Any], batch: Any, *args: Any, **kwargs: Any) -> Any:
        self._accompany(until=(loader := args[1] if len(args) > 1 else 0))
        self._last = {loader: partial(step, batch, *args, **kwargs)}
        return super().step(step, batch, *args, **kwargs)

    def publish(self) -> None:
        self._accompany(until=END)
        self._last = {}
        sharding_of(self.federation).checks.check()
        super().publish()

    def _skip_turn(self, step: Callable[[], Any], args: tuple[Any, ...]) -> None:
        if self._has_idle_ranks(args):
            super()._skip_turn(step, args)
        elif self.federation.layout.host_of_rank(self._rank_in_turn(args)) == self.federation.exchange.host:
            with isolated(self.module):
                step()

    def _accompany(self, until: int) -> None:
        while (loader := int(sharding_of(self.federation).reduce(torch.tensor([until]), dist.ReduceOp.MIN))) < until:
            if loader not in self._last:
                raise ValueError(
                    f"Evaluation loader {loader} gives this rank no minibatch, but the ranks of a sharded client run "
                    "each step together. Set drop_last=False, or give each rank some data."
                )
            with isolated(self.module):
                self._last[loader]()
