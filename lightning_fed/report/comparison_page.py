"""The page of a comparison: the table, its curves, and in which settings the variants differ."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

from lightning_fed.comparison.configs import BASELINES
from lightning_fed.comparison.results import Results
from lightning_fed.report.page import Page, Section
from lightning_fed.report.plots import Line, Plot, Table, curves
from lightning_fed.report.run_folder import RunFolder
from lightning_fed.report.run_page import checkpoints, federation_sections


def comparison_page(folder: Path) -> Page:
    """All that its folder tells."""
    results = Results.read(folder)
    places = {variant: sorted(folder.joinpath(variant).glob("seed=*")) for variant in results.ranking()}
    found = {variant: [run for run in map(RunFolder.read, places[variant]) if run is not None] for variant in places}
    runs = {variant: of_variant for variant, of_variant in found.items() if of_variant}  # some may have been deleted
    every = [run for of_variant in runs.values() for run in of_variant]
    seconds = sum(run.history.end("seconds") for run in every)
    ran = f"{len(every)} runs, {seconds:,.0f} seconds of training in all. A band is the range of the seeds."
    federation: list[Section] = []
    for run in every:
        if run.summary is not None and not federation:
            federation = [Section("Example run", str(run.folder)), *federation_sections(run.summary)]
    return Page(
        f"{len(found)} variants compared by {results.metric}",
        [
            Section("Results", ran, table=results.table(), plots=plots_of(results)),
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
                lines.append(Line(variant, results.ends(variant).mean(keepdims=True)))
            elif (curve := results.curve(variant, spent)) is not None:
                x, y = curve
                lines.append(Line(variant, y.mean(axis=0), x, y.min(axis=0), y.max(axis=0)))
        plots.append(curves(f"{results.metric} over {label}", lines, label, results.metric, results.scale(spent)))
    return plots


def differences(runs: Mapping[str, Sequence[RunFolder]]) -> Table:
    """Of each variant, the settings that most others do not have, or have with another value."""
    settings = {}
    for variant, (run, *_) in runs.items():
        text = re.sub(rf"\S*{re.escape(variant)}/seed=\d+", "", run.config)  # each has a folder of its own
        settings[variant] = {name: str(value) for name, value in flat(yaml.safe_load(text)) if value is not None}
    counts = Counter(item for of_variant in settings.values() for item in of_variant.items())
    rows = []
    for variant, of_variant in settings.items():
        own = [f"{name}: {value}" for (name, value) in of_variant.items() if 2 * counts[name, value] <= len(settings)]
        rows.append([variant, ", ".join(own)])
    return [["variant", "settings"], *rows]


def flat(config: Any, name: str = "") -> Iterator[tuple[str, Any]]:
    """``{"trainer": {"strategy": {"init_args": {"mu": 1}}}}`` as ``strategy.mu``, 1."""
    if not isinstance(config, dict):
        yield name, config
        return
    for key, value in config.items():
        yield from flat(value, name if key in ("trainer", "init_args") else f"{name}.{key}".lstrip("."))
