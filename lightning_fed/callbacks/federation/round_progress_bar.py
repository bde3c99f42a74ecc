"""A progress bar that speaks of rounds."""

from __future__ import annotations

import math
import sys
import time
from typing import Any

from lightning_fed._lightning import LightningModule, Tqdm, TQDMProgressBar, Trainer
from lightning_fed.callbacks.federation.federation_monitor import accuracies_in, federation_of
from lightning_fed.checks import check_counts, check_flags

SECONDS_BETWEEN_LOG_LINES = 10.0
SHORT_FORMAT = "{desc}|{bar}| {n_fmt}/{total_fmt}{postfix}"
MIN_BAR_WIDTH = 5


class RoundProgressBar(TQDMProgressBar):
    """A progress bar such as ``Round 12/60: 100%|███| 8/8 [..., cohort=10, val/acc=0.912, consensus=0.034]``.

    It counts the Trainer steps of an epoch and shows the cohort size, a validation accuracy, the consensus distance if
    a :class:`~lightning_fed.callbacks.FederationMonitor` measures it, and what the module logs with ``prog_bar=True``.
    A narrow terminal leaves out the times, and then whole metrics, those of validation last.
    Where the output is neither a terminal nor a notebook (CI, a batch system), it refreshes at most every ten seconds
    and leaves out the bars of validations inside a fit.

    Args:
        refresh_rate: number of Trainer steps between updates; 0 disables the bar.
        process_position: number of lines to reserve above for other bars.
        leave: whether to keep the finished bar of every epoch.

    Raises:
        ValueError: at setup, if the Trainer's strategy is not a federated one.
    """

    supports_sharding = True

    def __init__(self, refresh_rate: int = 1, process_position: int = 0, leave: bool = False) -> None:
        check_counts(0, refresh_rate=refresh_rate, process_position=process_position)
        check_flags(leave=leave)
        super().__init__(refresh_rate, process_position, leave)
        self._round = 0

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        super().setup(trainer, pl_module, stage)
        self._round = federation_of(trainer, self).round

    @property
    def total_train_batches(self) -> int | float:
        # Lightning puts what `max_steps` leaves in the place of an unknown length; an epoch is shorter than that.
        return math.inf if math.isinf(self.trainer.num_training_batches) else super().total_train_batches

    def init_train_tqdm(self) -> Tqdm:
        if not is_interactive():
            return self._log_lines(self.train_description)
        if "ipykernel" in sys.modules:
            return super().init_train_tqdm()
        return FittedBar(
            desc=self.train_description,
            position=2 * self.process_position,
            disable=self.is_disabled,
            dynamic_ncols=True,
            file=sys.stdout,
            smoothing=0,
            bar_format=self.BAR_FORMAT,
        )

    def init_sanity_tqdm(self) -> Tqdm:
        return super().init_sanity_tqdm() if is_interactive() else Tqdm(disable=True)

    def init_validation_tqdm(self) -> Tqdm:
        if is_interactive():
            return super().init_validation_tqdm()
        if self.trainer.state.fn == "fit":
            return Tqdm(disable=True)
        return self._log_lines(self.validation_description)

    def on_train_epoch_start(self, trainer: Trainer, *args: Any) -> None:
        super().on_train_epoch_start(trainer, *args)
        self._describe(trainer, federation_of(trainer, self).round)
        self.train_progress_bar.refresh()

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        # The batch's own round: the strategy's has already moved on if this was the last step of the round.
        self._describe(trainer, federation_of(trainer, self).joint_batch.round)
        super().on_train_batch_end(trainer, pl_module, outputs, batch, batch_idx)

    def get_metrics(self, trainer: Trainer, pl_module: LightningModule) -> dict[str, Any]:
        strategy = federation_of(trainer, self)
        shown: dict[str, Any] = {}
        if not trainer.sanity_checking:  # asynchronous strategies need the training data to plan a cohort
            shown["cohort"] = strategy.federation.cohort_of(self._round).size
        accuracies = accuracies_in(trainer)
        if accuracies:
            name = min(accuracies, key=len)  # not its minimum over clients, say
            shown[name] = accuracies[name]
        if "fed/consensus_distance" in trainer.callback_metrics:
            shown["consensus"] = float(trainer.callback_metrics["fed/consensus_distance"])
        logged = super().get_metrics(trainer, pl_module)
        logged.pop("v_num", None)
        return {**shown, **logged}

    def _describe(self, trainer: Trainer, round: int) -> None:
        """Name the round that is under way, to be seen at the next refresh."""
        self._round = round
        per_epoch = federation_of(trainer, self).sampler.rounds_per_epoch
        known = trainer.max_epochs is not None and trainer.max_epochs >= 0
        total = f"/{trainer.max_epochs * per_epoch}" if known else ""  # type: ignore[operator]
        self.train_progress_bar.set_description(f"Round {round + 1}{total}", refresh=False)

    def _log_lines(self, description: str) -> LogLines:
        return LogLines(desc=description, disable=self.is_disabled, file=sys.stdout, bar_format=self.BAR_FORMAT)


class FittedBar(Tqdm):
    """Leaves out what does not fit the terminal, where tqdm would cut the line in the middle of a number."""

    @property
    def format_dict(self) -> dict[str, Any]:
        line = dict(super().format_dict)

        def fits() -> bool:
            shortest = line["bar_format"].replace("{bar}", " " * MIN_BAR_WIDTH)
            return len(self.format_meter(**{**line, "ncols": None, "bar_format": shortest})) <= line["ncols"]

        if (line.get("ncols") or 0) <= 0 or fits():
            return line
        line["bar_format"] = SHORT_FORMAT
        metrics = (line["postfix"] or "").split(", ")
        metrics.sort(key=lambda metric: (not metric.startswith("val"), "loss" not in metric and "acc" not in metric))
        while metrics and not fits():
            metrics.pop()
            line["postfix"] = ", ".join(metrics)
        return line


class LogLines(Tqdm):
    """A bar for a log file: it draws when it is new, when it closes, and at most every ten seconds in between."""

    _drawn_at = float("-inf")

    def refresh(self, *args: Any, **kwargs: Any) -> bool | None:
        if time.monotonic() - self._drawn_at < SECONDS_BETWEEN_LOG_LINES:
            return None
        self._drawn_at = time.monotonic()
        drawn: bool | None = super().refresh(*args, **kwargs)
        return drawn


def is_interactive() -> bool:
    """Whether somebody watches: a terminal or a notebook."""
    return sys.stdout.isatty() or "ipykernel" in sys.modules
