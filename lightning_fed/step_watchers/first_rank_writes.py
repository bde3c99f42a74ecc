"""Notices a buffer that only the first rank's steps write, which DDP would broadcast to the others."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from lightning_fed._lightning import rank_zero_warn
from lightning_fed._lightning.patches import Patches


def watch_first_rank_writes(federation: Any, patches: Patches) -> None:
    """Compare the ranks' buffers before the first round's communication."""
    own, bank, ranks = patches.enter_context(Patches()), federation.bank, federation.ranks
    if federation.round or ranks.site.world_size < ranks.world_size or not (bank.buffers.width or bank.counters.width):
        return

    def written(slots: list[int]) -> list[str]:
        names, tolerance = [], 1e-5 if ranks.global_rank == 0 else 0  # on other ranks, any update counts
        for kind, layers in ((1, bank.buffer_layers), (2, bank.counter_layers)):
            rows = bank.matrices[kind].matrix[slots]
            initial = bank.consensus[kind].to(rows)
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
