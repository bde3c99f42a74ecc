"""With fault tolerance, only the leader rank validates, saves and stops early, and each rank has its own logs."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from lightning_fed._lightning import Callback, EarlyStopping, ModelCheckpoint, Trainer
from lightning_fed.federation.federation import Federation


def log_apart(federation: Federation, trainer: Trainer) -> None:
    """A rank that takes over must log beside what other leaders have logged: a CSVLogger would delete that."""
    for logger in trainer.loggers:
        if getattr(logger, "_experiment", None) is None and hasattr(logger, "_version"):
            version = f"version_{logger.version}" if isinstance(logger.version, int) else logger.version
            logger._version = f"{version}_rank_{federation.ranks.global_rank}"


def leave_to_leader(federation: Federation, trainer: Trainer) -> None:
    """In an elastic federation one rank validates, and only there callbacks find the metrics that they monitor."""
    ranks, loop = federation.ranks, trainer.fit_loop.epoch_loop
    is_due = loop._should_check_val_fx
    loop._should_check_val_fx = lambda data_fetcher: (  # type: ignore[method-assign]
        ranks.is_global_zero and is_due(data_fetcher)
    )
    callbacks: list[Callback] = trainer.callbacks  # type: ignore[attr-defined]
    for callback in callbacks:
        for skips in ("_should_skip_check", "_should_skip_saving_checkpoint"):
            if isinstance(callback, (EarlyStopping, ModelCheckpoint)) and hasattr(type(callback), skips):
                callback.__dict__[skips] = partial(
                    _skips_unless_leader, federation, getattr(type(callback), skips), callback
                )


def _skips_unless_leader(
    federation: Federation, skips: Callable[[Any, Trainer], bool], callback: Callback, trainer: Trainer
) -> bool:
    return not federation.ranks.is_global_zero or skips(callback, trainer)
