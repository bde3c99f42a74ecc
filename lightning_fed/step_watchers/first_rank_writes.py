"""Notices state that only the first rank's steps write, such as a buffer, which DDP would broadcast to the others."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import FunctionType
from typing import Any

import torch

from lightning_fed._lightning import LightningModule, rank_zero_only, rank_zero_warn
from lightning_fed._lightning.patches import Patches


def watch_first_rank_writes(federation: Any, patches: Patches) -> None:
    """Compare the ranks' buffers before the first round's communication."""
    own, bank, ranks = patches.enter_context(Patches()), federation.bank, federation.ranks
    if federation.round or ranks.site.world_size < ranks.world_size or not (bank.buffers.width or bank.counters.width):
        return
    at_start = [vector.clone() for vector in bank.consensus[1:]]  # a validation within the round replaces them

    def written(slots: list[int]) -> list[str]:
        names, tolerance = [], 1e-5 if ranks.global_rank == 0 else 0  # on other ranks, any update counts
        for kind, layers in ((1, bank.buffer_layers), (2, bank.counter_layers)):
            rows = bank.matrices[kind].matrix[slots]
            has_grown = len(at_start[kind - 1]) != rows.shape[1]
            initial = (bank.consensus[kind] if has_grown else at_start[kind - 1]).to(rows)
            is_kept = torch.isclose(rows, initial, tolerance, tolerance / 1000, equal_nan=True).all(dim=0).cpu()
            parts = is_kept.split([layer.size for layer in layers]) if layers else ()
            names += [layer.name for layer, part in zip(layers, parts) if not part.all()]
        return [name for name in names if not name.endswith(("._u", "._v"))]  # a power iteration may have converged

    def compare(agree: Callable[[bool], None], ends_round: bool) -> None:
        agree(ends_round)
        if not ends_round:
            return
        own.close()
        clients, sizes = federation.exchange.share_of(federation.cohort).tolist(), federation.sampler.sizes
        if ranks.global_rank == 0:  # a far larger client reaches steps that the other ranks never take
            most = max((sizes[each] for each in {*federation.cohort.tolist()} - {*clients}), default=0)
            clients = [each for each in clients if sizes[each] <= 2 * most]
        slots = [*map(bank.slot, clients)]
        first, *others = ranks.gather_plain(written(slots) if slots else None)
        others = [names for names in others if names is not None]
        if first and others and (names := sorted({*first}.difference(*others))):
            rank_zero_warn(
                f"Only the first rank's clients have changed the buffer {names[0]!r}. If rank_zero_only or "
                "is_global_zero is the cause, remove that condition: unlike DDP, a federation does not broadcast "
                "buffers, so the other clients trained with the initial value."
            )

    own.wrap(federation, "agree_on_rows", compare)


def watch_first_rank_methods(local: Any, patches: Patches) -> None:
    """Warn if a ``rank_zero_only`` method of the module assigns a tensor attribute in a client's turn."""
    module, skipping = local.module, rank_zero_only(id).__code__

    def run(name: str, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        before, result = dict(vars(module)), method(*args, **kwargs)
        for key, value in vars(module).items() if local.part is not None else ():
            if torch.is_tensor(value) and value is not before.get(key, value):
                rank_zero_warn(
                    f"{name} changes {key!r} in a training step, but rank_zero_only skips it for the clients of other "
                    "ranks. If training reads that value, remove the decorator."
                )
        return result

    members = {name: each for kind in reversed(type(module).__mro__) for name, each in vars(kind).items()}
    for name, member in members.items():
        if type(member) is FunctionType and member.__code__ is skipping and not hasattr(LightningModule, name):
            patches.wrap(module, name, partial(run, name))
