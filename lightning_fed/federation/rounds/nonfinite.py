"""Clients whose model is not finite when a round should be mixed: refused, or dropped and restarted from the others."""

from __future__ import annotations

import numpy as np
import torch

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.federation import Federation

LARGE = 1e4  # exp(-LARGE) is zero, also in float64


def replace_infinite_weights(federation: Federation) -> None:
    """Before a fit's first step, like a hook's write: the difference of two infinite weights would be NaN."""
    weights = federation.bank.consensus[0]
    if not weights.sum().isfinite() and weights.isinf().any():
        weights.nan_to_num_(torch.nan, LARGE, -LARGE)
        rank_zero_warn(
            f"Some parameters are infinite, as log(0) is, and cannot be averaged. They are set to {-LARGE:g} or "
            f"{LARGE:g}, which changes no softmax. For another value, set it before the fit."
        )
    federation.bank.rows.align()


def settle_nonfinite(federation: Federation) -> None:
    """Find clients whose row is not finite; refuse to mix them, or drop them and restart them from the others.

    Raises:
        RuntimeError: naming the clients and the round.
    """
    bank, exchange = federation.bank, federation.exchange
    suspects = federation.over_shards(exchange.sum(count_nonfinite(federation)))
    if not suspects.item():  # the usual case needs one host synchronization
        return
    bad_here = np.zeros(len(bank.present))
    bad_here[nonfinite_slots(federation)] = 1
    clients = np.flatnonzero(federation.over_shards(torch.from_numpy(exchange.gather_rows(bad_here))).numpy())
    if not len(clients):
        return
    rest = np.setdiff1d(federation.cohort, clients)
    if federation.policy.on_nonfinite == "raise" or not len(rest):
        raise nonfinite_error(federation, clients.tolist())
    rank_zero_warn(f"round {federation.round}: clients {clients.tolist()} are not finite and restart from the others.")
    federation.position.dropped = clients
    weights = np.zeros(federation.num_clients)
    weights[rest] = 1 / len(rest)
    widths = [*map(len, federation.consensus.exchanged_part(bank.consensus)), 0]
    for rows, width, last in zip((bank.rows, bank.buffers), widths, bank.consensus):
        # What a site keeps to itself goes back to what it was at the end of the last epoch.
        mean = exchange.mean(rows.matrix if width == rows.width else rows.matrix[:, :width], weights)
        exchange.download(torch.cat([mean, last[width:].to(mean)]), rows.matrix, clients)
    for client in clients.tolist():
        forget(federation, client)


def forget(federation: Federation, client: int) -> None:
    """Drop what a client keeps beside its row, if it does so on this rank: a restarted client begins afresh."""
    federation.bank.forget(client)
    if client in federation.bank.clients:
        federation.state.forget(client)


def count_nonfinite(federation: Federation) -> torch.Tensor:
    """How many rows of this rank may not be finite, ``[1]``; a sum is finite only if all its terms are."""
    return cohort_sums(federation)[1].isfinite().logical_not().sum().reshape(1)


def cohort_sums(federation: Federation) -> tuple[list[int], torch.Tensor]:
    """The slots of this rank's part of the cohort, and the sum of the parameters of each client's models."""
    bank, rows = federation.bank, federation.bank.rows.matrix
    slots = [bank.slot(client) for client in federation.exchange.share_of(federation.cohort).tolist()]
    if slots == list(range(len(slots))):
        sums = rows[: len(slots)].sum(dim=1)
    else:
        sums = torch.stack([rows[slot].sum() for slot in slots])
    for other in federation.state.models.inactive_rows():
        sums += other.sum(dim=1)[slots]
    return slots, sums


def nonfinite_slots(federation: Federation) -> list[int]:
    """Which rows of this rank's part of the cohort are not finite."""
    # A sum is not finite if an entry is not, and costs a tenth of torch.isfinite; a sum may also overflow, so the few
    # suspects are looked at entry by entry.
    slots, sums = cohort_sums(federation)
    models = [federation.bank.rows.matrix, *federation.state.models.inactive_rows()]
    suspects = [slots[index] for index in (~torch.isfinite(sums)).nonzero().squeeze(1).tolist()]
    return [slot for slot in suspects if not all(torch.isfinite(rows[slot]).all() for rows in models)]


def nonfinite_error(federation: Federation, clients: list[int]) -> RuntimeError:
    """What is raised for clients whose models are not finite."""
    work, sizes = federation.sampler.work, federation.sampler.sizes
    has_single = not work.drop_last and any(sizes[client] % work.client_batch_size == 1 for client in clients)
    hint = " A client's last minibatch has one sample. If the step needs more, set drop_last=True in the loader."
    return RuntimeError(
        f"the models of clients {clients} are not finite at the end of round {federation.round}: lower the learning "
        "rate or clip gradients, or set on_nonfinite='drop' to go on without them (they restart from the mean of the "
        f"rest of the cohort).{hint * has_single}"
    )
