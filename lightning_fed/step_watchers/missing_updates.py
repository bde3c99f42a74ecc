"""Notices manual accumulation whose window is longer than a client's round, so that the client never steps."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any

import torch

from lightning_fed._lightning.patches import Patches


def watch_missing_updates(federation: Any, patches: Patches) -> None:
    """Warn about clients that end the first round with gradients, but with the initial weights."""
    bank = federation.bank

    def has_waited(client: int) -> bool:
        row = bank.rows.matrix[bank.slot(client)]
        return bank.training.has_gradients(client) and torch.equal(row, bank.consensus[0].to(row))

    def check(agree: Callable[[bool], None], ends_round: bool) -> None:
        agree(ends_round)
        is_due = ends_round and not (federation.round or federation.single_step_required_by)  # which checks each step
        if is_due and (clients := [*filter(has_waited, federation.exchange.share_of(federation.cohort).tolist())]):
            warnings.warn(
                f"Clients {clients[:5]} have computed gradients in the first round, but have not changed their "
                "weights. batch_idx counts only one client's minibatches, so if training_step accumulates by it, "
                "also step when trainer.is_last_batch is true.",
                stacklevel=1,
            )

    patches.wrap(federation, "agree_on_rows", check)
