"""Gives all clients what user code writes into the consensus model.

A hook may load weights before the first round, or prune, project or replace them later.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable

import torch
from torch import Tensor

from lightning_fed.federation.federation import Federation


@torch.no_grad()
def take_over_written(federation: Federation, begin: Callable[[], None]) -> None:
    """Let all clients have what was written into the consensus model since it was made; a collective call.

    Args:
        federation: whose module shows the consensus model.
        begin: sets up the algorithm anew, from the bank's consensus model.

    Raises:
        ValueError: if the algorithm cannot take over what was written.
    """
    bank, exchange = federation.bank, federation.exchange
    if not federation.consensus.is_shown:
        return
    federation.consensus.hide()
    bank.own.detector.adopt_snapshots(for_good=True)
    bank.absorb()
    is_written = federation.ranks.gather_plain(has_written := bank.is_written())
    if not any(is_written):
        return
    from lightning_fed.federation.rounds.spreading import spread, spread_counters

    is_first = federation.round == federation.joint_index == 0
    follows_first = False
    if len(is_written) > 1:
        vectors = federation.consensus.exchanged_part(bank.consensus)  # a site may write the rest by itself
        follows_first = len(vectors) > 1 and bank.buffers.width > 0
        firsts = [exchange.broadcast(vector).to(vector) for vector in vectors]  # those of rank 0, as under DDP
        for vector, first in zip(vectors, firsts):
            if has_written and not torch.allclose(vector, first, 1e-4, 1e-6, equal_nan=True):
                warnings.warn(
                    "A hook or a validation step has written different weights or buffers on different ranks, and all "
                    "clients get those of rank 0. If they depend on data, they cover only that rank's part.",
                    stacklevel=1,
                )
            vector.copy_(first)
    if is_first:
        for rows, vector in zip((bank.rows, bank.buffers), bank.consensus):
            rows.overwrite(vector)
        spread_counters(federation, bank.consensus[2])
        begin()
    else:
        spread(federation, bank.consensus, follows_first)
        spread_counters(federation, bank.consensus[2])
    bank.seal()


@torch.no_grad()
def take_over_loaded(
    federation: Federation, loaded: list[Tensor], edits: list[Tensor], begin: Callable[[], None]
) -> None:
    """Let all clients have what ``on_load_checkpoint`` has changed in the model of a checkpoint; a collective call.

    Args:
        federation: whose clients were restored.
        loaded: the model as the module has loaded it: parameters, float buffers, integer buffers.
        edits: masks of the numbers that were changed.
        begin: see :func:`take_over_written`.

    Raises:
        ValueError: if there are any, and ranks may die.
    """
    is_edited = any(bool(mask.any()) for mask in edits)
    if federation.consensus.after_loading(is_edited):
        for vector, values, changed in zip(federation.bank.consensus, loaded, edits):
            vector[changed] = values[changed]
        take_over_written(federation, begin)
        federation.consensus.invalidate()
        federation.consensus.refresh()
