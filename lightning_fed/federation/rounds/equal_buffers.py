"""Keeps a float buffer exact if clients agree on it: a table of indices or a noise schedule must not be rounded."""

from __future__ import annotations

from itertools import accumulate

import torch
from torch import Tensor

from lightning_fed.federation.federation import Federation
from lightning_fed.module_state.precision import state_dtype

STATISTICS = "running_mean", "running_var"  # common, and insensitive to rounding
MOST_TERMS = 64  # of a mean, whose rounding errors are allowed for


def parts_of(federation: Federation, buffers: Tensor) -> list[Tensor]:
    """Views of the single buffers in ``[..., B]``, without normalization statistics."""
    layers = federation.bank.buffer_layers
    ends = zip(layers, accumulate(layer.size for layer in layers))
    return [buffers[..., end - layer.size : end] for layer, end in ends if not layer.name.endswith(STATISTICS)]


def undo_rounding(federation: Federation, means: Tensor, originals: list[Tensor], sent_as: torch.dtype | None) -> None:
    """In place, restore each buffer of each row that averaging has only rounded; needs no communication.

    Args:
        federation: whose buffers.
        means: ``[C, B]`` or ``[B]``.
        originals: their :func:`parts_of` before averaging.
        sent_as: the type to which messages were rounded, if any.
    """
    tolerance = torch.finfo(state_dtype(means)).eps * min(8 + federation.num_clients, MOST_TERMS)
    for mean, original in zip(parts_of(federation, means), originals):
        nearest = original = original.to(mean)
        if sent_as is not None:
            sent = original.to(sent_as).to(mean.dtype)  # a mask's lowest number overflows, and can give NaN
            nearest = mean.clamp(original.minimum(sent), original.maximum(sent))
        is_rounded = torch.isclose(mean, nearest, tolerance, 0.0, equal_nan=True).all(dim=-1, keepdim=True)
        mean.copy_(original.where(is_rounded, mean))


def keep_exact_in_float64(federation: Federation, earlier: list[Tensor]) -> None:
    """The same for a server's buffers that were, or now are, equal on all clients; sums in float64 keep others exact.

    ``earlier`` holds their values before averaging, if they are float64. New values are recognized if they are whole.
    """
    for before in earlier:
        for buffers in federation.algorithm._averaged_buffers():
            for original in (buffers.round(), before):
                undo_rounding(federation, buffers, parts_of(federation, original), None)


def exact_mean(federation: Federation, buffers: Tensor) -> Tensor:
    """The same for the consensus model's buffers ``[B]``, if they are the mean of the clients' present ones."""
    algorithm, rows = federation.algorithm, federation.bank.buffers.matrix
    is_mean = federation.policy.float_buffers == "local" or not algorithm._averaged_buffers()
    if is_mean and len(rows) and not algorithm.hides_clients and (first := parts_of(federation, rows[0])):
        undo_rounding(federation, buffers := buffers.clone(), first, None)
    return buffers
