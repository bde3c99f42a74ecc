"""What the folder of one run tells: its configuration, what it has measured, and the federation behind it."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import yaml

from lightning_fed.callbacks.federation.federation_summary import FILE, FederationSummary
from lightning_fed.comparison.record import RESERVED
from lightning_fed.comparison.results import History, read_rows

# As `lightning-fed fit` and `lightning-fed compare` call them; the second has more, where both are.
MEASURED = ("history.csv", "metrics.csv")
# What FederationMonitor logs, under the names that `lightning-fed compare` has for it.
SPENT = {"fed/round": "rounds", "fed/bytes_sent": "bytes", "fed/virtual_seconds": "virtual_seconds"}
# Columns of metrics.csv that are not results.
COUNTERS = ("epoch", "step", *SPENT)
OF_A_CLIENT = re.compile(r"(.+)/client_\d+")


@dataclass(frozen=True)
class RunFolder:
    """One run.

    Attributes:
        folder: where it has written.
        config: text of its ``config.yaml``; empty if it was not started from the command line.
        history: its metrics, an entry an epoch, from 1; NaN where nothing was logged.
        summary: of the federation; None without a FederationMonitor.
        checkpoints: files.
        logged: every logged value of each metric in order, including those that are not finite.
    """

    folder: Path
    config: str
    history: History
    summary: FederationSummary | None
    checkpoints: list[Path]
    logged: dict[str, np.ndarray] = field(default_factory=dict, kw_only=True)

    @property
    def is_private(self) -> bool:
        """Whether anything in the folder tells of differential privacy."""
        is_configured = re.search(r"(?m)^ +(sample_)?privacy:$", self.config)
        is_logged = {"fed/epsilon", "fed/sample_epsilon"} & self.logged.keys()
        return bool(is_configured or is_logged or (self.summary and self.summary.is_private))

    @classmethod
    def read(cls, folder: Path) -> RunFolder | None:
        """The run of a folder; None if it has none."""
        measured = [folder / name for name in MEASURED if folder.joinpath(name).is_file()]
        if not measured:
            return cls._of_site(folder)
        config, summaries = folder / "config.yaml", sorted(folder.rglob(FILE))
        rows, test = rows_since_start(measured[0]), folder / "test.json"
        is_history = measured[0].name == MEASURED[0]
        counters = (*COUNTERS, *RESERVED) if is_history else COUNTERS
        logged = {name: values for name, (_, values) in logged_values(rows).items() if name not in counters}
        if test.is_file():
            logged = {name: np.array([value]) for name, value in json.loads(test.read_text()).items()} | logged
        return cls(
            folder,
            config.read_text(encoding="utf-8") if config.is_file() else "",
            history_of(rows, first_epoch=int(is_history)),
            FederationSummary.read(summaries[0]) if summaries else None,
            sorted(folder.rglob("*.ckpt"), key=lambda path: path.stat().st_mtime),
            logged=logged,
        )

    @classmethod
    def _of_site(cls, folder: Path) -> RunFolder | None:
        """From a site's own metrics, in its Trainer's root. If sites share that, ``site_<k>`` in it chooses one."""
        is_chosen = re.fullmatch(r"site_\d+", folder.name) and folder.with_name(f"metrics_{folder.name}.csv").is_file()
        root = folder.parent if is_chosen else folder
        files = root.glob(f"metrics_{folder.name if is_chosen else 'site_*'}.csv")
        if (file := min(files, key=lambda path: (len(path.name), path.name), default=None)) is None:
            return None
        own = own if (own := root / file.stem.removeprefix("metrics_")).is_dir() else root
        rows, config, summary = rows_of_site(file), own / "config.yaml", own / "federation" / FILE
        return cls(
            own,
            config.read_text(encoding="utf-8") if config.is_file() else "",
            history_of(rows),
            FederationSummary.read(summary) if summary.is_file() else None,
            sorted(root.rglob("*.ckpt"), key=lambda path: path.stat().st_mtime),
            logged={name: values for name, (_, values) in logged_values(rows).items() if name not in COUNTERS},
        )


def rows_of_site(file: Path) -> list[dict[str, str]]:
    """A site's metrics as a CSVLogger's rows, without those of rounds that a later start has repeated."""
    kept: list[dict[str, str]] = []
    for line in read_rows(file):
        if line.get("value") is None:  # cut short by a crash
            continue
        while line["method"] == "fit" and kept and int(kept[-1]["round"]) > int(line["round"]):
            kept.pop()
        kept.append(line)
    return [{line["name"]: line["value"], "epoch": line["epoch"]} for line in kept]


def latest_version(folder: Path) -> Path:
    """The latest ``version_N`` in a folder that is not a run itself, preferring fits; otherwise the folder."""
    if any(folder.joinpath(name).is_file() for name in MEASURED):
        return folder
    runs = [path.parent for path in folder.glob("version_*/metrics.csv") if version_of(path.parent) >= 0]
    fits = [run for run in runs if run.joinpath("checkpoints").is_dir() or any(run.rglob(FILE))]
    return max(fits or runs, key=version_of, default=folder)


def version_of(folder: Path) -> int:
    """The N of ``version_N``; -1 for another name."""
    return int(match[1]) if (match := re.fullmatch(r"version_(\d+)", folder.name)) else -1


def rows_since_start(log: Path) -> list[dict[str, str]]:
    """The rows of a log, after those of the earlier version from whose checkpoint it resumed."""
    rows, config, folder = read_rows(log), log.with_name("config.yaml"), log.parent.resolve()
    settings = yaml.safe_load(config.read_text(encoding="utf-8")) if config.is_file() else None
    source = Path((settings or {}).get("ckpt_path") or "").parent.parent
    earlier = folder.parent / source.name / log.name
    is_continued = source.parent.name == folder.parent.name and 0 <= version_of(source) < version_of(folder)
    if not (is_continued and earlier.is_file() and rows and rows[0].get("step")):
        return rows
    start = float(rows[0]["step"])
    return [*(row for row in rows_since_start(earlier) if float(row.get("step") or "inf") < start), *rows]


def runs_within(folder: Path) -> list[Path]:
    """Folders of runs at any depth, the oldest first."""
    found = {path.parent for name in MEASURED for path in folder.rglob(name)}
    return sorted(found, key=lambda path: path.stat().st_mtime)


def logged_values(rows: list[dict[str, str]]) -> dict[str, tuple[np.ndarray, np.ndarray]]:
    """For each column with numbers, the rows that have one, and the numbers."""
    found: dict[str, dict[int, float]] = {}
    for number, row in enumerate(rows):
        for name, text in row.items():
            if name and text:
                with suppress(ValueError):  # loggers also accept text
                    value = float(text)
                    found.setdefault(name, {})[number] = value
    return {name: (np.array([*values]), np.array([*values.values()])) for name, values in found.items()}


def history_of(rows: list[dict[str, str]], *, first_epoch: int = 0) -> History:
    """A run's metrics by epoch, of either file.

    CSVLogger writes several rows an epoch, each with some of the values, and counts epochs from 0: what was logged last
    in an epoch counts. Where each client's value was logged (``log_clients=True``), the smallest and the largest stay.
    A row without an epoch, as LearningRateMonitor writes it, belongs to that of the next row that has one.
    """
    if not rows:
        return History({"epoch": np.zeros(0)})
    columns = logged_values(rows)
    dated, dates = columns.pop("epoch", (np.zeros(1), np.full(1, float(first_epoch))))
    following = np.searchsorted(dated, np.arange(len(rows))).clip(max=len(dated) - 1)
    epochs, place = np.unique(dates[following], return_inverse=True)
    merged = {"epoch": epochs + 1 - first_epoch}
    of_clients: dict[str, list[np.ndarray]] = {}
    for name, (numbers, values) in columns.items():
        by_epoch = np.full(len(epochs), np.nan)
        by_epoch[place[numbers]] = values  # of several in one place, NumPy keeps the last
        if client := OF_A_CLIENT.fullmatch(name):
            of_clients.setdefault(client[1], []).append(by_epoch)
        else:
            merged[SPENT.get(name, name)] = by_epoch
    for name, each in of_clients.items():
        merged |= {f"{name}/clients_min": np.fmin.reduce(each), f"{name}/clients_max": np.fmax.reduce(each)}
    return History(merged)
