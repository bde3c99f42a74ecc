"""Each site's record of its metrics, since only one site writes to the Trainer's loggers."""

from __future__ import annotations

import csv
import os
import re
import warnings
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any

import fsspec  # type: ignore[import-untyped]

from lightning_fed._lightning import Trainer
from lightning_fed.federation.federation import Federation

COLUMNS = ("time", "method", "epoch", "round", "name", "value")


def metrics_path(trainer: Trainer, site: int) -> str:
    return os.path.join(trainer.default_root_dir, f"metrics_site_{site}.csv")


class MetricsFile:
    """Appends what a logger would receive, without other sites' values, to a CSV file in ``default_root_dir``."""

    def __init__(self, federation: Federation, trainer: Trainer) -> None:
        self.federation, self.trainer, self.site = federation, trainer, federation.exchange.host
        self.path = metrics_path(trainer, self.site)

    def log_metrics(self, log: Callable[..., None], metrics: Mapping[str, Any], *args: Any, **kwargs: Any) -> None:
        """Wraps the logger connector's method."""
        now, method = datetime.now(UTC).isoformat(timespec="seconds"), self.trainer.state.fn
        start = now, method and method.value, self.trainer.current_epoch, self.federation.round
        names = [name for name in metrics if not re.search(rf"/site_(?!{self.site}$)\d+$", name)]
        if names and self.federation.round >= self.federation.position.first_round:
            try:
                self._append([(*start, name, float(metrics[name])) for name in names])
            except (OSError, NotImplementedError) as error:
                warnings.warn(
                    f"Cannot append this site's metrics to {self.path}: {error}. Set the Trainer's default_root_dir "
                    "to a writable folder.",
                    stacklevel=1,
                )
        log(metrics, *args, **kwargs)

    def _append(self, rows: list[tuple[Any, ...]]) -> None:
        files, path = fsspec.core.url_to_fs(self.path)
        if not files.exists(path):
            files.makedirs(os.path.dirname(path), exist_ok=True)
            rows = [COLUMNS, *rows]
        with files.open(path, "a", encoding="utf-8", newline="") as file:
            csv.writer(file).writerows(rows)
