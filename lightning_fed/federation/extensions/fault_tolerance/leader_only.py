"""With fault tolerance, only the leader rank validates, saves and stops early, and each rank has its own logs."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from lightning_fed._lightning import Callback, EarlyStopping, ModelCheckpoint, Trainer
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.federation import Federation


def log_apart(federation: Federation, trainer: Trainer) -> None:
    """A rank that takes over must log beside what other leaders have logged: a CSVLogger would delete that."""
    for logger in trainer.loggers:
        if getattr(logger, "_experiment", None) is None and hasattr(logger, "_version"):
            version = f"version_{logger.version}" if isinstance(logger.version, int) else logger.version
            logger._version = f"{version}_rank_{federation.ranks.global_rank}"


def leave_to_leader(federation: Federation, trainer: Trainer, patches: Patches) -> None:
    """Let only the leader stop early, validate and save; sites do the latter two themselves, unless catching up."""
    ranks, loop = federation.ranks, trainer.fit_loop.epoch_loop

    def leads() -> bool:
        return ranks.site.of_first(lambda: ranks.is_global_zero)

    def validates() -> bool:
        return federation.round >= federation.first_round and (ranks.are_sites or ranks.is_global_zero)

    patches.wrap(loop, "_should_check_val_fx", lambda is_due, data_fetcher: validates() and is_due(data_fetcher))
    callbacks: list[Callback] = trainer.callbacks  # type: ignore[attr-defined]
    for callback in callbacks:
        if isinstance(callback, EarlyStopping):
            patches.wrap(callback, "_should_skip_check", partial(skip_unless, lambda: validates() and leads()))
        if isinstance(callback, ModelCheckpoint):
            patches.wrap(callback, "_should_skip_saving_checkpoint", partial(skip_unless, validates))


def skip_unless(condition: Callable[[], bool], skips: Callable[[Trainer], bool], trainer: Trainer) -> bool:
    """Add a condition to the method by which a callback decides to do nothing."""
    return not condition() or skips(trainer)
