"""Tunes and trains the variants of a comparison, and writes its results."""

from __future__ import annotations

import itertools
import math
import shutil
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Literal

import yaml

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.checks import check_choice, check_counts
from lightning_fed.comparison.budget import BUDGETS, check_budget, spendable
from lightning_fed.comparison.configs import BASELINES, Config, config_of_run
from lightning_fed.comparison.earlier_runs import history_with_rounds, missed_budget
from lightning_fed.comparison.grids import at_point, grid_points, variant_grid
from lightning_fed.comparison.inputs import INPUTS, changed_inputs, record_inputs
from lightning_fed.comparison.metric import check_metric, direction_of
from lightning_fed.comparison.names import variant_folders
from lightning_fed.comparison.record import MISFIT
from lightning_fed.comparison.results import SETTINGS, History, Results, as_markdown
from lightning_fed.comparison.runs import DONE, Run, failure_of, run_all
from lightning_fed.comparison.strategy_options import warn_of_strategy_options
from lightning_fed.comparison.variants import Variant, read_variant, warn_of_checkpoint, warn_of_mixed_evaluation
from lightning_fed.comparison.wandb_runs import wandb_loggers
from lightning_fed.comparison.workers import Workers
from lightning_fed.compat.storage.records import check_folder, mark_folder, read_record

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
    mode: Literal["max", "min"] | None = None,
    target: float | None = None,
    out: str = "comparison",
    overwrite: bool = False,
    jobs: int = 1,
) -> Results:
    """Train each variant with each seed, and write a table, a plot and the raw results.

    Args:
        base: configuration of ``lightning-fed fit``, or several, of which later ones win.
        variants: overrides per variant, with nested or dotted keys:
            ``{"FedProx": {"trainer.strategy": "fedprox"}}``.
        baselines: ``"centralized"``, the same module on all data at once, and ``"local"``, clients that never
            communicate.
        seeds: number of runs per variant, at most 1,000; the seed sets the initial weights, data order and partition.
        grid: settings that are tuned for each variant, ``{"model.init_args.lr": [0.05, 0.1, 0.2]}``: by the metric at
            the end of one run each, whose seed is not used again. A variant's own values and its own ``grid`` take
            precedence. At most 10,000 points per variant.
        budget: limits per run, of which the first one reached ends it: ``rounds`` (epochs of the centralized baseline),
            ``local_steps`` (the mean over all clients), ``bytes`` or ``virtual_seconds``. It replaces the
            configuration's epoch and step limits, which apply by default.
        metric: the metric whose final value ranks the variants.
        mode: whether to maximize or minimize the metric; by default inferred from its name.
        target: report the rounds and bytes needed to reach this value of the metric.
        out: folder of the results: ``table.md``, ``table.tex``, ``curves.png``, ``results.csv``, a folder a run, and
            ``sweep.yaml``, with which agents of Weights & Biases share the runs.
        overwrite: repeat runs whose results in ``out`` have other settings, input files or Python code.
        jobs: number of parallel runs. They share the cores, and take different GPUs if ``trainer.devices`` is a number.

    Raises:
        ValueError: before anything runs, if a setting is wrong, a variant cannot spend the budget, or ``out`` has
            results of other settings or input files.
        RuntimeError: if runs have failed other than by diverging; the others are done, and are not run again.
    """
    check_counts(seeds=seeds, jobs=jobs)
    mode = direction_of(metric, mode)
    budget, baselines, folder = budget or {}, baselines or [], Path(out)
    if seeds > TUNING_SEED:
        raise ValueError(f"seeds={seeds} must be at most {TUNING_SEED}.")
    check_budget(budget)
    for name in baselines:
        check_choice("baselines", name, *BASELINES)
    if not variants and not baselines:
        raise ValueError("variants={} and no baselines: name something to compare.")
    if clash := sorted(variants.keys() & BASELINES.keys()):
        raise ValueError(f"variants={clash}: these are names of baselines, so choose others.")
    files = [base] if isinstance(base, str) else base
    changes = {str(name): dict(changed or {}) for name, changed in variants.items()}
    if len(changes) < len(variants):
        raise ValueError(f"variants={[*variants]}: two names are the same text, so rename one.")
    changes |= {name: dict(BASELINES[name]) for name in baselines}
    grids = {name: changed.pop("grid", None) or {} for name, changed in changes.items()}
    points = {name: grid_points(variant_grid(grid or {}, grids[name], changes[name])) for name in changes}
    candidates = {
        name: [read_variant(name, files, at_point(changed, point, grids[name]), budget) for point in points[name]]
        for name, changed in changes.items()
    }
    warn_of_mixed_evaluation(candidates)
    warn_of_checkpoint(candidates)
    at_first = {name: at_point(changed, points[name][0], grids[name]) for name, changed in changes.items()}
    warn_of_strategy_options(files, at_first, candidates, grid or {})
    folders = variant_folders(folder, changes)
    first = next(iter(candidates))
    if not any(folders[first].rglob(DONE)):  # else its results are checked
        check_metric(metric, first, candidates[first][0].config)

    def runs_of(name: str, variant: Variant, at: Path, numbers: Sequence[int]) -> list[Run]:
        places = {seed: at / f"seed={seed}" for seed in numbers}
        return [
            Run(name, seed, place, config_of_run(variant.config, place, seed, budget), strategy=variant.strategy)
            for seed, place in places.items()
        ]

    def check(run: Run) -> None:
        History.of(run).end(metric)

    tuning = {
        name: [
            run
            for number, variant in enumerate(of_variant)
            for run in runs_of(name, variant, folders[name] / f"tuning={number}", [TUNING_SEED])
        ]
        for name, of_variant in candidates.items()
        if len(of_variant) > 1
    }
    with Workers(jobs) as workers:

        def run_missing(runs: Sequence[Run], what: str) -> list[Run]:
            return finish(runs, folder, workers, what, overwrite, budget=budget, check=check)

        if tuning:
            run_missing([*itertools.chain(*tuning.values())], "tuning")
        best = {name: variant for name, (variant, *_) in candidates.items()}
        for name, runs in tuning.items():
            number = best_of(runs, metric, mode)
            best[name] = candidates[name][number]
            print(f"{name}: {points[name][number]}")
        final = {name: runs_of(name, variant, folders[name], range(seeds)) for name, variant in best.items()}
        runs = [*itertools.chain(*final.values())]
        failed = run_missing(runs, "runs")
    if failed:
        raise failure_of(failed, len(runs))
    results = Results({name: [*map(history_with_rounds, runs)] for name, runs in final.items()}, metric, mode, target)
    results.write(folder)
    warn_of_unspent_budget(runs, budget)
    warn_of_schedules(runs)
    print(as_markdown(results.table(), escape=False))
    print(f"{'results:':<13}{folder}")
    return results


def best_of(runs: Sequence[Run], metric: str, mode: Literal["max", "min"]) -> int:
    """Which run of a variant's tuning has reached the best value; one that has failed or diverged has reached none.

    Raises:
        RuntimeError: if none of them has reached any.
    """
    ends = [History.of(run).end(metric) if run.is_done else math.nan for run in runs]
    known = [number for number, end in enumerate(ends) if math.isfinite(end)]
    if not known:
        log = runs[0].folder / "log.txt"
        raise RuntimeError(f"{runs[0].variant!r} fails or diverges at every grid point: see {log}, for example.")
    return (max if mode == "max" else min)(known, key=ends.__getitem__)


def warn_of_unspent_budget(runs: Sequence[Run], budget: Mapping[str, float]) -> None:
    """Warn of runs that a callback or a time limit has ended early."""
    early = []
    for run in runs:
        history, limits = history_with_rounds(run), spendable(budget, run.strategy)
        if run.is_done and limits and all(history.end(BUDGETS[name]) < limit for name, limit in limits.items()):
            early.append(run.name)
    if early:
        rank_zero_warn(
            f"{len(early)} runs stopped before their budget was spent (the first: {early[0]}). For equal budgets, "
            "remove early stopping and max_time from the config."
        )


def warn_of_schedules(runs: Sequence[Run]) -> None:
    """Warn of runs whose learning rate schedule was sized for another length than their budget gave them."""
    if misfits := [run for run in runs if run.folder.joinpath(MISFIT).exists()]:
        rank_zero_warn(
            f"{len(misfits)} runs did not end with their learning rate schedule (the first: {misfits[0].name}, with "
            f"{misfits[0].folder.joinpath(MISFIT).read_text()}). Set each variant's trainer.max_epochs to the epochs "
            "that it takes, or use a budget of rounds."
        )


def finish(
    runs: Sequence[Run],
    folder: Path,
    workers: Workers,
    what: str,
    overwrite: bool,
    *,
    budget: Mapping[str, float] | None = None,
    check: Callable[[Run], object] = History.of,
) -> list[Run]:
    """Run what is not done, and ``check`` each run as it finishes; returns those that have failed.

    Raises:
        ValueError: if a run's folder has outdated results, and they are not to be overwritten.
    """
    check_folder(folder)
    if folder.joinpath(SETTINGS).exists():
        read_record(folder / SETTINGS)  # fail before the runs, not when the results are written
    outdated = [(run, reason) for run in runs if (reason := why_outdated(run, budget or {}))]
    if outdated and not overwrite:
        run, reason = outdated[0]
        raise ValueError(
            f"out={str(folder)!r} has results {reason} ({run.name}, {len(outdated)} in all): choose another folder, "
            "or run these again with overwrite=true."
        )
    for run, _ in outdated:
        shutil.rmtree(run.folder)
    edited = [(run, files) for run in runs if run.has_result and (files := changed_inputs(run.folder, "code"))]
    if edited and not overwrite:
        rank_zero_warn(
            f"{len(edited)} stored runs are reused, although {edited[0][1][0]!r} has changed since they ran. If that "
            "affects their results, run them again with overwrite=true."
        )
    for run, _ in edited if overwrite else ():
        shutil.rmtree(run.folder)
    for run in runs:
        if run.is_done and not run.folder.joinpath(INPUTS).exists():  # of an earlier release
            record_inputs(run.folder)
    mark_folder(folder)
    folder.joinpath("sweep.yaml").write_text(yaml.safe_dump(sweep(runs, folder.name), sort_keys=False))
    return run_all(runs, folder.name, workers, what, check)


def why_outdated(run: Run, budget: Mapping[str, float]) -> str | None:
    """Why the results in a run's folder cannot be reused; None if they can, or there are none."""
    if run.is_other_run():
        return "of other settings"
    if run.has_result and (changed := changed_inputs(run.folder)):
        return f"from before {changed[0]!r} changed"
    if missed_budget(run, budget):
        return "that an earlier release did not take at the end of the budget"
    return None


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
