"""Notices collective calls that mean something else than under DDP, as in a client's turn, where they mix clients."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partialmethod
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_fed._lightning import rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.checkpoints.saved_metrics import named_metrics
from lightning_fed.federation.exchange.unpaired_collectives import has_unequal_clients, intercept_collectives


def watch_reduced_buffers(bank: Any, patches: Patches) -> None:
    """Warn if a hook reduces a buffer of the consensus model over the ranks, as if each had its own sum."""

    def all_reduce(group: Any, reduce: Callable[..., Any], /, tensors: Any, *args: Any, **kwargs: Any) -> Any:
        for layer, buffer in zip(bank.buffer_layers, bank.buffers.tensors) if bank.bound is None else ():
            if isinstance(tensors, list) and tensors[0] is buffer:
                rank_zero_warn(
                    f"A hook reduces the buffer {layer.name!r} over the ranks, but it already holds the mean of all "
                    "clients, so a sum depends on the number of ranks. For a total, use a torchmetrics object."
                )
        return reduce(group, tensors, *args, **kwargs)

    patches.set(dist.ProcessGroup, "allreduce", partialmethod(all_reduce, dist.ProcessGroup.allreduce))


def watch_collectives(hooks: Any, patches: Patches) -> None:
    """Warn on each rank where a turn uses the default process group; ``hooks`` are the fit's ``ModuleHooks``.

    The common calls warn beforehand, since they may never return. The group's count of calls reveals the others.
    """
    local, world, has_turn, was_seen = hooks.local, dist.group.WORLD, False, False
    try:
        count = world._get_sequence_number_for_group  # type: ignore[union-attr]
        count()
    except (AttributeError, RuntimeError):  # there is no group, or its backend does not count
        return

    def warn() -> None:
        nonlocal was_seen
        if not was_seen:
            was_seen = True
            warnings.warn(
                "A training step or its hook has called a collective over all ranks, such as self.all_gather, "
                "all_reduce or compute() of a metric without sync_on_compute=False. This mixes different clients, or "
                "copies of one in steps in which ranks train different numbers of clients, and can hang. Remove it or "
                "use one device: without ranks_per_client, a rank has a client's whole minibatch.",
                stacklevel=1,
            )

    def is_alone() -> bool:
        if has_turn:
            warn()
        return has_turn and has_unequal_clients(local)

    def all_gather(
        gather: Callable[..., Tensor], tensor: Tensor, group: Any = None, sync_grads: bool = False
    ) -> Tensor:
        """Its backward pass would scatter gradients, for which a process group alone has no answer."""
        if sync_grads and group in (None, world) and is_alone():
            return torch.stack([tensor] * dist.get_world_size())
        return gather(tensor, group=group, sync_grads=sync_grads)

    @contextmanager
    def watched(context: AbstractContextManager[Any]) -> Iterator[None]:
        nonlocal has_turn
        before, had_turn, has_turn = count(), has_turn, True
        try:
            with context:
                yield
        finally:
            has_turn = had_turn
        if count() != before:
            warn()

    def end_step(end: Callable[[], None]) -> None:
        """A metric has cached a value that lacks other ranks' samples, which would become the epoch's value."""
        end()
        if was_seen and has_unequal_clients(local):
            for _, metric in named_metrics(local.module):
                metric._computed = None

    intercept_collectives(is_alone, patches)
    if local.federation.policy.float_buffers == "mix":
        watch_reduced_buffers(local.bank, patches)
    patches.hide_from_copies(hooks)
    patches.wrap(hooks, "end_step", end_step)
    patches.hide_from_copies(strategy := local.module.trainer.strategy)
    patches.wrap(strategy, "all_gather", all_gather)
    patches.wrap(local, "turn", lambda turn, part: watched(turn(part)))
