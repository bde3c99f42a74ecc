"""Records the metrics and costs of a run in a file that can be read while it trains."""

from __future__ import annotations

import csv
import json
import time
from functools import partial
from pathlib import Path
from typing import Any

from lightning_fed._lightning import Callback, LightningModule, Trainer, TrainerFn
from lightning_fed._lightning.patches import Patches
from lightning_fed.checks import check_numbers, check_paths, given
from lightning_fed.comparison.budget import BUDGETS, Budget, Meter
from lightning_fed.comparison.inputs import record_inputs
from lightning_fed.comparison.schedules import with_schedules_for
from lightning_fed.compat.storage.records import check_folder, mark_folder

# The name of a column, and of an empty file, of a run that was stopped because its weights were not finite.
DIVERGED = "diverged"
# The name of a file that describes a learning rate schedule which did not end with the run.
MISFIT = "schedule.txt"
# Columns of history.csv and results.csv that are not metrics.
RESERVED = ("variant", "run", "epoch", *BUDGETS.values(), "gradients", "seconds", DIVERGED)


class Record(Callback):
    """Writes ``history.csv``, a row for each validation, and ``test.json``; stops a run whose budget is spent.

    Columns: ``epoch``, from 1; ``rounds``, which are epochs without a federation; optimizer ``steps`` and minibatch
    ``gradients``, as means over all clients; ``bytes``, that all clients and the server have sent; ``virtual_seconds``,
    if there is a clock; ``seconds``; and all logged metrics, as ``logged/NAME`` if their name is taken.

    A budget replaces the Trainer's epoch and step limits. The last step of a run is always followed by a validation.

    Args:
        folder: folder of both files.
        max_bytes: end with the round in which so many were sent.
        max_virtual_seconds: end with the round in which so much time had passed by the strategy's clock.
        max_rounds: end after so many rounds.
        max_local_steps: end when the clients have taken so many optimizer steps on average.

    Raises:
        ValueError: if a setting is out of range.
    """

    def __init__(
        self,
        folder: str,
        max_bytes: float | None = None,
        max_virtual_seconds: float | None = None,
        *,
        max_rounds: float | None = None,
        max_local_steps: float | None = None,
    ) -> None:
        check_paths(folder=folder)
        self.folder = Path(folder)
        self.limits = given(
            rounds=max_rounds, local_steps=max_local_steps, bytes=max_bytes, virtual_seconds=max_virtual_seconds
        )
        check_numbers("(0, inf)", **{f"max_{name}": limit for name, limit in self.limits.items()})
        self.rows: list[dict[str, Any]] = []
        self._begin = 0.0
        self._budget: Budget | None = None
        self._is_row_current = False  # no step was taken since the last row
        self._patches = Patches()

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        if stage == TrainerFn.FITTING:
            sized = partial(with_schedules_for, self.limits, trainer.strategy.setup_optimizers)
            self._patches.set(trainer.strategy, "setup_optimizers", sized)

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._patches.close()

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        check_folder(self.folder)
        if trainer.is_global_zero:
            for name in (DIVERGED, MISFIT):
                self.folder.joinpath(name).unlink(missing_ok=True)
            record_inputs(self.folder, with_code=True)  # only now are downloads complete
        self._budget = Budget(self.limits, Meter(trainer))
        self._begin = time.monotonic()

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        assert self._budget is not None
        self._is_row_current = False
        self._budget.meter.count_batch()
        self._budget.after_batch(batch_idx)

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self._budget is not None and not trainer.sanity_checking and trainer.state.fn == TrainerFn.FITTING:
            self._add_row(trainer, self._budget.meter.spent() | metrics_of(trainer))
            self._is_row_current = True

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self._is_row_current:  # an epoch's training metrics are reduced after its validation
            self.rows[-1] |= metrics_of(trainer)
            self._write(trainer)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.on_train_epoch_end(trainer, pl_module)  # for what the module logs at the end of the last epoch
        if self._budget is not None and trainer.is_global_zero and (misfit := self._budget.misfit_schedule()):
            self.folder.joinpath(MISFIT).write_text(misfit)
        self._close()

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        if self._budget is not None and isinstance(exception, RuntimeError) and "not finite" in str(exception):
            unknown = dict.fromkeys(metrics_of(trainer), float("nan"))
            self._add_row(trainer, self._budget.meter.spent(gather=False) | unknown | {DIVERGED: 1})
            if trainer.is_global_zero:
                self.folder.joinpath(DIVERGED).touch()
        self._close()

    def on_test_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if trainer.is_global_zero:
            metrics = {name: float(value) for name, value in trainer.callback_metrics.items()}
            self.folder.joinpath("test.json").write_text(json.dumps(metrics, indent=2) + "\n")

    def _close(self) -> None:
        self._patches.close()
        if self._budget is not None:
            self._budget.meter.close()
        self._budget = None

    def _add_row(self, trainer: Trainer, values: dict[str, float]) -> None:
        self.rows.append({"epoch": trainer.current_epoch + 1, "seconds": time.monotonic() - self._begin, **values})
        self._write(trainer)

    def _write(self, trainer: Trainer) -> None:
        if not trainer.is_global_zero:
            return
        mark_folder(self.folder)
        columns = dict.fromkeys(name for row in self.rows for name in row)  # some metrics come later than others
        with open(self.folder / "history.csv", "w", newline="", encoding="utf-8") as file:
            writer = csv.DictWriter(file, [*columns])
            writer.writeheader()
            writer.writerows(self.rows)


def metrics_of(trainer: Trainer) -> dict[str, float]:
    """The latest value of each logged metric, by its column."""
    metrics = trainer.callback_metrics
    return {f"logged/{name}" if name in RESERVED else name: float(value) for name, value in metrics.items()}
