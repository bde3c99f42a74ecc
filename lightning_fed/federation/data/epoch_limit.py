"""What ``limit_train_batches`` means to a federation: shorter rounds, or fewer, instead of a round that is cut off."""

from __future__ import annotations

from dataclasses import replace

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed.federation.plan.local_work import LocalWork


class EpochLimit:
    """The Trainer's limit of an epoch (also that of ``overfit_batches`` and ``fast_dev_run``), in minibatches.

    Lightning would stop an epoch in the middle of a round, whose clients would not communicate. So it sees no limit
    as long as a fit goes on.
    """

    def __init__(self) -> None:
        self._taken: tuple[Trainer, int | float] | None = None
        self._validation_interval: int | None = None  # the user's, while it is capped

    def of_user(self, trainer: Trainer) -> int | float:
        """The limit that the Trainer was given."""
        return trainer.limit_train_batches if self._taken is None else self._taken[1]

    def apply(self, trainer: Trainer, work: LocalWork, rounds: int, samples: int) -> tuple[LocalWork, int]:
        """The work of a round, and the rounds of an epoch, that keep within the limit.

        Args:
            trainer: whose limit.
            work: that clients would do without one.
            rounds: that an epoch would have without one.
            samples: of the largest shard.

        Raises:
            ValueError: if the limit leaves nothing.
        """
        _, limit = self._taken = self._taken or (trainer, trainer.limit_train_batches)
        trainer.limit_train_batches = 1.0
        overfits = trainer.overfit_batches > 0  # type: ignore[attr-defined]
        work = replace(work, shuffle=False) if overfits else work
        if isinstance(limit, float) and limit == 1:
            return work, rounds
        minibatches = rounds * work.batches_per_round(samples)
        most = limit if isinstance(limit, int) else int(limit * minibatches)
        if most < 1:
            raise ValueError(
                f"limit_train_batches={limit} of a client's {minibatches} minibatches per epoch is less than one "
                "minibatch. Increase it, or pass an integer."
            )
        if overfits and work.local_steps is not None:  # local steps would go on through the whole shard
            work = replace(work, pass_limit=most)
        return work.in_epochs_of(most, rounds, samples)

    def cap_validation_interval(self, trainer: Trainer, steps: int) -> None:
        """Validate once per epoch if ``val_check_interval`` exceeds the ``steps`` left after splitting the data."""
        self._restore_validation_interval(trainer)  # a reloaded loader may be longer
        interval = getattr(trainer, "val_check_interval", None)  # Lightning does not set it for a time interval
        if not isinstance(interval, int) or interval <= steps or trainer.check_val_every_n_epoch is None:
            return
        self._validation_interval, trainer.val_check_interval = interval, 1.0
        if trainer.enable_validation:
            rank_zero_warn(
                f"val_check_interval={interval} exceeds the {steps} Trainer steps of an epoch, in which clients step "
                "together, so validation runs at the end of the epoch. To count steps across epochs, set "
                "check_val_every_n_epoch=None."
            )

    def _restore_validation_interval(self, trainer: Trainer) -> None:
        if self._validation_interval is not None:
            trainer.val_check_interval, self._validation_interval = self._validation_interval, None

    def give_back(self) -> None:
        """Let the Trainer have its settings again."""
        if self._taken is not None:
            trainer, limit = self._taken
            trainer.limit_train_batches = limit
            self._restore_validation_interval(trainer)
            self._taken = None
