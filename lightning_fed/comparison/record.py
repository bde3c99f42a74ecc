"""What a run has reached, epoch by epoch, in a file that others can read while it goes on."""

from __future__ import annotations

import csv
import json
import time
from pathlib import Path
from typing import Any

from lightning_fed._lightning import Callback, LightningModule, Trainer, TrainerFn
from lightning_fed.checks import check_numbers, check_paths, given
from lightning_fed.compat.storage.records import check_folder, mark_folder
from lightning_fed.federation.strategy import FederatedStrategy


class Record(Callback):
    """Writes ``history.csv``, a row for each validation, and ``test.json``; stops a run whose budget is spent.

    Columns: ``epoch``, from 1; ``steps``, of one client; ``bytes``, that all clients and the server have sent;
    ``virtual_seconds``, if there is a clock; ``seconds``; and all metrics that the module logs.

    Args:
        folder: folder of both files.
        max_bytes: end with the epoch in which so many were sent.
        max_virtual_seconds: end with the epoch in which so much time had passed by the strategy's clock.

    Raises:
        ValueError: if a setting is out of range.
    """

    def __init__(self, folder: str, max_bytes: float | None = None, max_virtual_seconds: float | None = None) -> None:
        check_paths(folder=folder)
        check_numbers("(0, inf)", **given(max_bytes=max_bytes, max_virtual_seconds=max_virtual_seconds))
        self.folder = Path(folder)
        self.max_bytes, self.max_virtual_seconds = max_bytes, max_virtual_seconds
        self.rows: list[dict[str, Any]] = []
        self._begin = 0.0

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        check_folder(self.folder)
        self._begin = time.monotonic()

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if trainer.sanity_checking or trainer.state.fn != TrainerFn.FITTING:
            return
        sent, seconds = spent(trainer)
        row = {
            "epoch": trainer.current_epoch + 1,
            "steps": trainer.global_step,
            "bytes": sent,
            "virtual_seconds": seconds,
            "seconds": time.monotonic() - self._begin,
        }
        self.rows.append(row | {name: float(value) for name, value in trainer.callback_metrics.items()})
        if trainer.is_global_zero:
            self._write()
        is_spent = self.max_bytes is not None and sent >= self.max_bytes
        is_over = self.max_virtual_seconds is not None and seconds >= self.max_virtual_seconds
        trainer.should_stop = trainer.should_stop or is_spent or is_over

    def on_test_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if trainer.is_global_zero:
            metrics = {name: float(value) for name, value in trainer.callback_metrics.items()}
            self.folder.joinpath("test.json").write_text(json.dumps(metrics, indent=2) + "\n")

    def _write(self) -> None:
        mark_folder(self.folder)
        columns = dict.fromkeys(name for row in self.rows for name in row)  # some metrics come later than others
        with open(self.folder / "history.csv", "w", newline="") as file:
            writer = csv.DictWriter(file, [*columns])
            writer.writeheader()
            writer.writerows(self.rows)


def spent(trainer: Trainer) -> tuple[int, float]:
    """Bytes and virtual seconds so far; 0 without a federation, or without a clock."""
    strategy = trainer.strategy
    if not isinstance(strategy, FederatedStrategy):
        return 0, 0.0
    return int(strategy.exchange.total_bytes), strategy.clock.elapsed if strategy.clock is not None else 0.0
