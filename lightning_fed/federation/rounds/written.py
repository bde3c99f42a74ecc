"""Gives all clients what user code writes into the consensus model.

A hook may load weights before the first round, or prune, project or replace them later.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable

import torch
from torch import Tensor

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.reset_numbers import warn_of_reset_counts
from lightning_fed.federation.clients.values import equal_tensors
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.rounds.consensus import has_model_per_round


@torch.no_grad()
def take_over_written(federation: Federation, begin: Callable[[], None]) -> None:
    """Let all clients have what was written into the consensus model since it was made; a collective call.

    Args:
        federation: whose module shows the consensus model.
        begin: sets up the algorithm anew, from the bank's consensus model.

    Raises:
        ValueError: if other ranks than the first have written, or the algorithm cannot take over what was.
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
    is_first = federation.round == federation.joint_index == 0
    follows_first = False
    if len(is_written) > 1:
        vectors = federation.consensus.exchanged_part(bank.consensus)  # a site may write the rest by itself
        follows_first = len(vectors) > 1 and bank.buffers.width > 0
        firsts = [exchange.broadcast(vector).to(vector) for vector in vectors]  # those of rank 0, as under DDP
        if not (is_first or any(is_written[: federation.sharding.size])):
            differ = federation.ranks.gather_plain(not all(map(equal_tensors, vectors, firsts)))
            if any(differ):
                raise ValueError(
                    f"The module's weights were written between two rounds on rank {differ.index(True)}, but not on "
                    "rank 0. Write the same weights on every rank."
                )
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


def spread(federation: Federation, written: list[Tensor], follows_first: bool) -> None:
    """Give every client the numbers that were changed, and leave it all others.

    With ``follows_first``, rank 0 says which float buffers were changed, since ranks can round their mean differently.
    """
    bank, algorithm = federation.bank, federation.algorithm
    before = federation.consensus.of_rows()
    for rows, new, old in zip((bank.rows, bank.buffers), written, before):
        changed = new != old.to(new)
        if rows is bank.buffers and federation.consensus.settled is not None:
            changed &= new != federation.consensus.settled
        if rows is bank.buffers and follows_first:
            changed = federation.exchange.broadcast(changed.to(new)).to(changed)
        if not bool(changed.any()):
            continue
        if federation.joint_index and has_model_per_round(algorithm):
            rank_zero_warn(
                "Validation within a round has changed weights or buffers of the previous round's model, and these "
                "values replace what clients have trained since. Validate once an epoch. If a layer initializes "
                "itself in its first call, run that call before the fit. A resumed fit's start hooks can do the same."
            )
        if rows is bank.rows:
            warn_of_lost_differences(federation, changed & (new != 0), old)
        rows.overwrite(new, changed)
        changed, new = changed.to(rows.matrix.device), new.to(rows.matrix.device)
        if rows is bank.buffers:
            algorithm.overwrite_buffers(changed, new)
            federation.state.models.overwrite_buffers(changed, old, new)
        else:
            algorithm.overwrite(changed[: bank.num_shared], new[: bank.num_shared])


def warn_of_lost_differences(federation: Federation, changed: Tensor, mean: Tensor) -> None:
    """Warn if weights that the next round would have left different among clients are about to become equal."""
    bank, algorithm = federation.bank, federation.algorithm
    own = slice(bank.num_shared if has_model_per_round(algorithm) and algorithm.has_consensus else 0, None)
    for row in bank.rows.matrix[:1, own].to(mean):
        if (changed[own].to(mean.device) & ~torch.isclose(row, mean[own])).any():
            rank_zero_warn(
                "An epoch hook has changed weights in which clients differ. It saw their mean, and all clients now "
                "get its result in place of their own values. To change each client's own, use on_train_batch_end."
            )


def spread_counters(federation: Federation, written: Tensor) -> None:
    """The same for integer buffers, which clients have also while they have no rows."""
    bank, before = federation.bank, federation.consensus.counters()
    changed = written != before.to(written)
    if bool(changed.any()):
        sizes = [layer.size for layer in bank.counter_layers]
        parts = (each.split(sizes) for each in (changed, before, written))
        for layer, mask, old, new in zip(bank.counter_layers, *parts):
            if len(new) > 1 and mask.any() and not new.any():  # a reset, also where only other clients have counted
                mask.fill_(True)
                if federation.round and federation.num_clients > 1:
                    warn_of_reset_counts(layer.name, old, new)
        federation.state.models.overwrite_buffers(changed, before, written)
        for client in bank.clients:
            bank.set_counters(client, torch.where(changed, written, bank.counters_of(client).to(written)))
