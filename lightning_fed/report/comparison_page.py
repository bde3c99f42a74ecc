"""The page of a comparison: the table, its curves, and in which settings the variants differ."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import yaml

from lightning_fed.comparison.configs import BASELINES
from lightning_fed.comparison.names import variant_folders
from lightning_fed.comparison.results import Results, mean_and_deviation
from lightning_fed.comparison.wandb_runs import without_labels
from lightning_fed.report.page import Page, Section, not_private
from lightning_fed.report.plots import Line, Plot, Table, curves
from lightning_fed.report.run_folder import RunFolder
from lightning_fed.report.run_page import checkpoints, federation_sections


def comparison_page(folder: Path) -> Page:
    """All that its folder tells."""
    results = Results.read(folder)
    places = {  # the folder may have further seeds from an earlier call
        variant: [place / f"seed={seed}" for seed in range(len(results.histories[variant]))]
        for variant, place in variant_folders(folder, results.ranking()).items()
    }
    found = {variant: [run for run in map(RunFolder.read, places[variant]) if run is not None] for variant in places}
    runs = {variant: of_variant for variant, of_variant in found.items() if of_variant}  # some may have been deleted
    every = [run for of_variant in runs.values() for run in of_variant]
    seconds = sum(run.history.end("seconds") for run in every)
    ran = f"{len(every)} runs, {seconds:,.0f} seconds of training in all. A band is the range of the seeds."
    federation: list[Section] = []
    for run in every:
        if run.summary is not None and not federation:
            federation = [Section("Example run", str(run.folder)), *federation_sections(run.summary)]
    measured = [
        Section("Results", ran, table=results.table(), plots=plots_of(results)),
        Section("All metrics", "At the end of training: mean ± deviation over seeds.", table=final_metrics(runs)),
    ]
    if any(run.is_private for run in every):
        measured, federation = not_private(measured), not_private(federation)
    return Page(
        f"{len(found)} variants compared by {results.metric}",
        [
            *measured,
            Section("Settings that differ", table=differences(runs)),
            *federation,
            checkpoints(every),
            *(Section(f"Configuration of {name}", code=run.config) for name, (run, *_) in [*runs.items()][:1]),
        ],
    )


def plots_of(results: Results) -> list[Plot]:
    """The metric over all that was spent: means and ranges over seeds; baselines are levels."""
    plots = []
    for spent, label in results.axes().items():
        lines = []
        for variant in results.ranking():
            if variant in BASELINES:
                lines.append(Line(results.label(variant), np.array([results.level(variant)])))
            elif (curve := results.curve(variant, spent)) is not None:
                x, y = curve
                lines.append(Line(results.label(variant), y.mean(axis=0), x, y.min(axis=0), y.max(axis=0)))
        plots.append(curves(f"{results.metric} over {label}", lines, label, results.metric, results.scale(spent)))
    return plots


def final_metrics(runs: Mapping[str, Sequence[RunFolder]]) -> Table:
    """The last value of every logged metric, including those of the test."""
    rows = []
    for name in dict.fromkeys(name for of_variant in runs.values() for run in of_variant for name in run.logged):
        ends = [
            [run.logged.get(name, [np.nan])[-1] for run in of_variant if name in run.logged or run.history.was_aborted]
            for of_variant in runs.values()
        ]
        rows.append([name, *(mean_and_deviation(np.array(values)) if values else "" for values in ends)])
    return [["metric", *runs], *rows]


def differences(runs: Mapping[str, Sequence[RunFolder]]) -> Table:
    """Of each variant, the settings that most others do not have, or have with another value."""
    settings = {}
    for variant, (run, *_) in runs.items():
        config = without_labels(yaml.safe_load(run.config) or {})
        config = relative_to(config.get("trainer", {}).get("default_root_dir") or "", config)
        settings[variant] = {name: str(value) for name, value in flat(config) if value is not None}
    counts = Counter(item for of_variant in settings.values() for item in of_variant.items())
    rows = []
    for variant, of_variant in settings.items():
        own = [f"{name}: {value}" for (name, value) in of_variant.items() if 2 * counts[name, value] <= len(settings)]
        rows.append([variant, ", ".join(own)])
    return [["variant", "settings"], *rows]


def relative_to(folder: str, setting: Any) -> Any:
    """Settings without the run's own folder at the start of paths."""
    if isinstance(setting, dict):
        return {name: relative_to(folder, value) for name, value in setting.items()}
    if isinstance(setting, list):
        return [relative_to(folder, value) for value in setting]
    return setting.removeprefix(folder) if isinstance(setting, str) else setting


def flat(config: Any, name: str = "") -> Iterator[tuple[str, Any]]:
    """``{"trainer": {"strategy": {"init_args": {"mu": 1}}}}`` as ``strategy.mu``, 1."""
    if not isinstance(config, dict):
        yield name, config
        return
    for key, value in config.items():
        yield from flat(value, name if key in ("trainer", "init_args") else f"{name}.{key}".lstrip("."))
