"""Notices collective calls in a client's turn, which pair it with the clients that other ranks are training."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import torch.distributed as dist

from lightning_fed._lightning.patches import Patches


def watch_collectives(local: Any, patches: Patches) -> None:
    """Warn on each rank whose ``LocalStep`` has a turn that uses the default process group."""
    own = patches.enter_context(Patches())
    try:
        count = dist.group.WORLD._get_sequence_number_for_group  # type: ignore[union-attr]
        count()
    except (AttributeError, RuntimeError):  # there is no group, or its backend does not count
        return

    @contextmanager
    def watched(context: AbstractContextManager[Any]) -> Iterator[None]:
        before = count()
        with context:
            yield
        if count() != before:
            own.close()
            warnings.warn(
                "A training step or its hook has called a collective over all ranks, such as self.all_gather, "
                "all_reduce or a metric's compute(). This mixes different clients, and hangs if ranks take different "
                "numbers of steps. Remove it or use one device: a rank has a client's whole minibatch, unless "
                "ranks_per_client is set.",
                stacklevel=1,
            )

    def turn(begin: Callable[[Any], AbstractContextManager[Any]], part: Any) -> AbstractContextManager[Any]:
        return watched(begin(part))

    own.wrap(local, "turn", turn)
