"""Tunes and trains the variants of a comparison, and writes its results."""

from __future__ import annotations

import itertools
import math
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

import yaml

from lightning_fed.checks import check_choice, check_counts
from lightning_fed.comparison.configs import BASELINES, Config, config_of_run, read_config
from lightning_fed.comparison.results import SETTINGS, History, Results, as_markdown
from lightning_fed.comparison.runs import Run, run_all
from lightning_fed.comparison.wandb_runs import wandb_loggers
from lightning_fed.compat.storage.records import check_folder, mark_folder, read_record

BUDGETS = ("rounds", "local_steps", "bytes", "virtual_seconds")
TUNING_SEED = 1000


# A plain `dict` and `list`: in one of `Any`, jsonargparse would give each `class_path` all defaults of its class.
def compare(
    base: str | list[str],
    variants: dict[str, dict],
    baselines: list[str] | None = None,
    seeds: int = 3,
    grid: dict[str, list] | None = None,
    budget: dict[str, float] | None = None,
    metric: str = "val/acc",
    mode: Literal["max", "min"] = "max",
    target: float | None = None,
    out: str = "comparison",
    overwrite: bool = False,
    jobs: int = 1,
) -> Results:
    """Train each variant with each seed, and write a table, a plot and the raw results.

    Args:
        base: configuration of ``lightning-fed fit``, or several, of which later ones win.
        variants: overrides per variant, with nested or dotted keys:
            ``{"FedProx": {"trainer.strategy.init_args.mu": 0.1}}``.
        baselines: ``"centralized"``, the same module on all data at once, and ``"local"``, clients that never
            communicate.
        seeds: number of runs per variant; the seed sets the initial weights, data order and partition.
        grid: settings that are tuned for each variant, ``{"model.init_args.lr": [0.05, 0.1, 0.2]}``: by the metric at
            the end of one run each, whose seed is not used again. A variant may have a ``grid`` of its own besides.
        budget: limits per run: ``rounds`` (epochs of a baseline), ``local_steps`` of a client, ``bytes`` or
            ``virtual_seconds``. By default what the configuration says.
        metric: the metric whose final value ranks the variants.
        mode: whether to maximize or minimize the metric.
        target: report the rounds and bytes needed to reach this value of the metric.
        out: folder of the results: ``table.md``, ``table.tex``, ``curves.png``, ``results.csv``, a folder a run, and
            ``sweep.yaml``, with which agents of Weights & Biases share the runs.
        overwrite: repeat runs whose results in ``out`` have other settings, instead of raising an error.
        jobs: number of parallel runs.

    Raises:
        ValueError: before anything runs, if a setting is wrong or ``out`` has results of other settings.
        RuntimeError: if runs have failed; the others are done, and are not run again.
    """
    check_counts(seeds=seeds, jobs=jobs)
    check_choice("mode", mode, "max", "min")
    budget, baselines, folder = budget or {}, baselines or [], Path(out)
    for name in budget:
        check_choice("budget", name, *BUDGETS)
    for name in baselines:
        check_choice("baselines", name, *BASELINES)
    if not variants and not baselines:
        raise ValueError("variants={} and no baselines: name something to compare.")
    if clash := sorted(variants.keys() & BASELINES.keys()):
        raise ValueError(f"variants={clash}: these are names of baselines, so choose others.")
    files = [base] if isinstance(base, str) else base
    named = {**variants, **{name: BASELINES[name] for name in baselines}}
    changes = {name: dict(changed) for name, changed in named.items()}
    points = {name: grid_points({**(grid or {}), **changed.pop("grid", {})}) for name, changed in changes.items()}
    configs = {
        name: [read_config(files, {**changed, **point}, name) for point in points[name]]
        for name, changed in changes.items()
    }

    def runs_of(name: str, config: Config, at: Path, numbers: Sequence[int]) -> list[Run]:
        places = {seed: at / f"seed={seed}" for seed in numbers}
        return [Run(name, seed, place, config_of_run(config, place, seed, budget)) for seed, place in places.items()]

    tuning = {
        name: [
            run
            for number, config in enumerate(of_variant)
            for run in runs_of(name, config, folder / name / f"tuning={number}", [TUNING_SEED])
        ]
        for name, of_variant in configs.items()
        if len(of_variant) > 1
    }
    if tuning:
        finish([*itertools.chain(*tuning.values())], folder, jobs, "tuning", overwrite)
    best = {name: config for name, (config, *_) in configs.items()}
    for name, runs in tuning.items():
        number = best_of(runs, metric, mode)
        best[name] = configs[name][number]
        print(f"{name}: {points[name][number]}")
    final = {name: runs_of(name, config, folder / name, range(seeds)) for name, config in best.items()}
    runs = [*itertools.chain(*final.values())]
    if failed := finish(runs, folder, jobs, "runs", overwrite):
        raise RuntimeError(
            f"{failed[0].failure()}\n\n{len(failed)} of {len(runs)} runs have failed; the first, {failed[0].name}, as "
            f"above. More is in {failed[0].folder / 'log.txt'}. The same command runs them again, and nothing else."
        )
    results = Results({name: [*map(History.of, runs)] for name, runs in final.items()}, metric, mode, target)
    results.write(folder)
    print(as_markdown(results.table()))
    print(f"{'results:':<13}{folder}")
    return results


def best_of(runs: Sequence[Run], metric: str, mode: Literal["max", "min"]) -> int:
    """Which run of a variant's tuning has reached the best value; one that has failed or diverged has reached none.

    Raises:
        RuntimeError: if none of them has reached any.
    """
    ends = [History.of(run).end(metric) if run.is_done else math.nan for run in runs]
    known = [number for number, end in enumerate(ends) if not math.isnan(end)]
    if not known:
        log = runs[0].folder / "log.txt"
        raise RuntimeError(f"{runs[0].variant!r} fails or diverges at every grid point: see {log}, for example.")
    return (max if mode == "max" else min)(known, key=ends.__getitem__)


def grid_points(grid: Mapping[str, Sequence[Any]]) -> list[dict[str, Any]]:
    """All combinations; one without a change if there is no grid.

    Raises:
        ValueError: if a setting has no values.
    """
    for name, values in grid.items():
        if not values:
            raise ValueError(f"grid: {name!r} has no values: give it some, or leave it out.")
    return [dict(zip(grid, values)) for values in itertools.product(*grid.values())]


def finish(runs: Sequence[Run], folder: Path, jobs: int, what: str, overwrite: bool) -> list[Run]:
    """Run what is not done; returns those that have failed.

    Raises:
        ValueError: if a run's folder has results of other settings, and they are not to be overwritten.
    """
    check_folder(folder)
    if folder.joinpath(SETTINGS).exists():
        read_record(folder / SETTINGS)  # fail before the runs, not when the results are written
    others = [run for run in runs if run.is_other_run()]
    if others and not overwrite:
        raise ValueError(
            f"out={str(folder)!r} has results of other settings ({others[0].name}, {len(others)} in all): choose "
            "another folder, or run these again with overwrite=true."
        )
    for run in others:
        shutil.rmtree(run.folder)
    mark_folder(folder)
    folder.joinpath("sweep.yaml").write_text(yaml.safe_dump(sweep(runs, folder.name), sort_keys=False))
    return run_all(runs, folder.name, jobs, what)


def sweep(runs: Sequence[Run], group: str) -> Config:
    """The same runs as a Weights & Biases sweep; writes the config of each as ``planned.yaml``."""
    projects = [logger["init_args"].get("project") for run in runs for logger in wandb_loggers(run.config)]
    return {
        "name": group,
        **({"project": projects[0]} if projects and projects[0] else {}),  # a sweep overrides that of the logger
        "method": "grid",
        "command": ["python", "-m", "lightning_fed.comparison.agent", "${args}"],
        "parameters": {"config": {"values": [str(run.write_config("planned.yaml", group)) for run in runs]}},
    }
