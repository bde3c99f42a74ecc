"""Warns if clients seem equally large only because their loaders share a dataset."""

from __future__ import annotations

from typing import Any

from lightning_fed._lightning import rank_zero_warn, sized_len
from lightning_fed.federation.plan.sources.loaders import is_map_style, members_of, nominal_size, samples_of


def warn_of_common_size(loaders: list[Any], batches: list[int], parts: list[Any]) -> None:
    """For clients that all have the same number of samples.

    Args:
        loaders: of this rank's clients.
        batches: the minibatches of every client.
        parts: for each member of a combined loader, None if it is common to all clients.
    """
    own = [[each for each, part in zip(members_of(loader), parts) if part is not None] for loader in loaders]
    is_hidden = None in parts and len({tuple(map(samples_of, members)) for members in own}) > 1
    whole = [each for each in loaders if is_map_style(each) and samples_of(each) == sized_len(each.dataset)]
    is_selected = len({*batches}) > 1 and len({(id(each.dataset), nominal_size(each)) for each in whole}) < len(whole)
    if is_hidden or is_selected:
        rank_zero_warn(
            "All clients count as equally large, because their size is that of a dataset which their loaders share. "
            "To weight them by their own samples, pass ClientLoaders(..., sizes=[...])."
        )
