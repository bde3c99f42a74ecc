"""Checks a fit with user-level privacy; other fits do not import this."""

from __future__ import annotations

import warnings
from typing import Any

import torch

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed.federation.privacy_options import warn_of_new_buffers
from lightning_fed.privacy import announce, check_buffers, check_frozen, check_schedulers
from lightning_fed.strategies.untrained import warn_of_untrained


def check_private_round(strategy: Any) -> None:
    """Warn of what hooks and steps have changed since :func:`check_private_fit`."""
    warn_of_new_buffers(strategy.bank)
    buffers, saved = strategy.bank.buffers.matrix, strategy.bank.consensus[1]
    if strategy.federation.ranks.are_sites and not torch.allclose(buffers, saved.to(buffers), 0, 0, equal_nan=True):
        warnings.warn(
            "The reported epsilon does not hold for the buffers that training changes: a site saves its own, without "
            "noise. Register them with persistent=False, or release only the parameters.",
            stacklevel=1,
        )
    if frozen := [name for name, parameter in strategy.bank.named_parameters() if not parameter.requires_grad]:
        warn_of_untrained(strategy, "The privacy noise", frozen)


def check_private_fit(strategy: Any, trainer: Trainer, earlier_rounds: int) -> None:
    """Reject what user-level privacy would not cover, and announce the budget that the fit will spend."""
    buffers = strategy.bank.buffers.width, strategy.bank.counters.width
    check_frozen(strategy.bank.named_parameters())
    warn_of_untrained(strategy, "The privacy noise")
    if strategy.bank.num_shared < strategy.bank.rows.width:
        rank_zero_warn(
            "The reported epsilon does not hold for own_parameters: the evaluated and saved model has their mean over "
            "clients, without clipping or noise. Remove own_parameters, or release only the other weights."
        )
    check_buffers(*buffers, strategy.float_buffers, strategy.on_nonfinite)
    check_schedulers(
        strategy.lr_scheduler_configs,
        has_fixed_steps=strategy.local_steps is not None or strategy.num_clients == 1,
        counts_clients=strategy.federation.policy.schedule_by == "client_steps" and strategy.participation.may_be_empty,
    )
    rounds = (trainer.max_epochs or 0) * int(strategy.rounds_per_epoch)  # -1: nobody knows
    rounds += earlier_rounds if rounds > 0 else 0
    announce(
        strategy.privacy, rounds, strategy.cohort_size, strategy.num_clients, history=strategy._earlier_fits.history
    )
