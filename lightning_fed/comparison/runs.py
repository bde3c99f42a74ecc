"""Runs in processes and folders of their own; what is done is not done again."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass, field
from pathlib import Path
from threading import Event
from typing import Any

import yaml
from tqdm import tqdm

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.comparison.configs import Config, as_saved, listed, redirect_outputs
from lightning_fed.comparison.record import DIVERGED
from lightning_fed.comparison.wandb_runs import with_labels, without_labels
from lightning_fed.comparison.workers import Workers
from lightning_fed.compat.storage.format_2 import FromFormat2
from lightning_fed.compat.storage.records import check_folder, mark_folder, read_record
from lightning_fed.federation.strategy import FederatedStrategy

DONE = "done"
# Arguments of `Record` that earlier releases did not have.
COUNTED_LIMITS = ("max_rounds", "max_local_steps")


@dataclass(frozen=True)
class Run:
    """One ``lightning-fed fit``.

    Attributes:
        variant: what is compared.
        seed: random seed for everything.
        folder: where it writes: ``config.yaml``, ``log.txt``, ``history.csv``, and a file ``done`` at the end.
        config: of ``lightning-fed fit``.
        strategy: an unused instance of the config's strategy, if that is federated.
    """

    variant: str
    seed: int
    folder: Path
    config: Config
    strategy: FederatedStrategy | None = field(default=None, kw_only=True, compare=False)

    @property
    def name(self) -> str:
        point = self.folder.parent.name
        return f"{self.variant}, {point if point.startswith('tuning=') else f'seed {self.seed}'}"

    @property
    def is_done(self) -> bool:
        return self.folder.joinpath(DONE).exists()

    @property
    def has_result(self) -> bool:
        """Whether it has finished or diverged; neither is repeated."""
        return self.is_done or self.folder.joinpath(DIVERGED).exists()

    def is_other_run(self) -> bool:
        """Whether its folder has results of other settings.

        Raises:
            ValueError: if the folder is unreadable or has a newer format.
        """
        predates_format_3 = any(isinstance(each, FromFormat2) for each in check_folder(self.folder))
        path = self.folder / "config.yaml"
        if not path.exists():
            return False
        stored, wanted = without_labels(read_record(path)), without_labels(self.config)
        redirect_outputs(stored, self.folder)
        if not any(map(record_arguments(stored).get, COUNTED_LIMITS)) and not (self.is_done and self._has_rounds()):
            for name in COUNTED_LIMITS:  # `missed_budget` checks such a run against them
                record_arguments(wanted).pop(name, None)
        if what_is_set(stored) == what_is_set(wanted):
            return False
        try:  # parsing adds the defaults of new arguments, and resolves classes that have moved
            old, new = (as_saved(config, self.variant) for config in (stored, wanted))
        except ValueError:
            return True
        before, now = strategy_arguments(old), strategy_arguments(new)
        if predates_format_3 and (before.get("optimizer_state"), now.get("optimizer_state")) == ("reset", None):
            before["optimizer_state"] = None  # each is the default of its release
            if now.get("local_steps") == 1:
                rank_zero_warn(
                    f"The stored runs of {self.variant!r} reset the optimizer state, which new runs with local_steps=1 "
                    "may keep. With momentum or Adam, set optimizer_state: reset to keep them comparable."
                )
        return bool(what_is_set(old) != what_is_set(new))

    def _has_rounds(self) -> bool:
        """Whether its history counts rounds, which those of earlier releases do not."""
        history = self.folder / "history.csv"
        return history.is_file() and b"rounds" in history.read_bytes().partition(b"\n")[0].strip().split(b",")

    def write_config(self, file_name: str, group: str) -> Path:
        """Write the config into the run's folder, with the run's name and group for Weights & Biases."""
        mark_folder(self.folder)
        labelled = with_labels(self.config, self.name, group=group, job_type=self.variant)
        self.folder.joinpath(file_name).write_text(yaml.safe_dump(labelled, sort_keys=False))
        return self.folder / file_name

    def failure(self) -> str:
        """What its log ends with: a traceback or an error message, or else a line."""
        log = self.folder.joinpath("log.txt").read_text(errors="replace").strip() or "the log is empty"
        begin = max(log.rfind("Traceback (most recent call last)"), f"\n{log}".rfind("\nerror: "))
        return log[begin:] if begin >= 0 else log.splitlines()[-1]

    def error(self) -> str:
        """Its failure without the stack and its own folder, which is the same for runs that fail alike."""
        lines = self.failure().replace(str(self.folder), "").splitlines()
        return "\n".join(line for line in lines if not line.startswith(" "))


class RunsFailed(RuntimeError):
    """Has the first failure and, as ``summary``, the runs that have failed."""

    summary = ""


def failure_of(failed: Sequence[Run], total: int) -> RunsFailed:
    counts = Counter(run.variant for run in failed)
    summary = (
        f"{len(failed)} of {total} runs have failed ({', '.join(f'{name}: {n}' for name, n in counts.items())}). "
        f"The log of the first is {failed[0].folder / 'log.txt'}. The same command runs them again, and nothing else."
    )
    error = RunsFailed(f"{failed[0].failure()}\n\n{summary}")
    error.summary = summary
    return error


def strategy_arguments(config: Config) -> Config:
    """The strategy's ``init_args``; empty if it is given by name."""
    strategy = config["trainer"]["strategy"]
    return strategy.get("init_args", {}) if isinstance(strategy, dict) else {}


def record_arguments(config: Config) -> Config:
    """The ``init_args`` of the ``Record`` callback, which is the last one."""
    callbacks = listed(config.get("trainer", {}).get("callbacks"))
    return callbacks[-1].get("init_args", {}) if callbacks else {}


def what_is_set(config: Any) -> Any:
    """A configuration without nulls: `fit` saves its own over the one that it was given, with each setting left out."""
    if isinstance(config, dict):
        return {name: what_is_set(value) for name, value in config.items() if value is not None}
    return [*map(what_is_set, config)] if isinstance(config, list) else config


def run_all(runs: Sequence[Run], group: str, workers: Workers, what: str, check: Callable[[Run], object]) -> list[Run]:
    """Run those that are not done, so many at a time; returns those that have failed.

    Each error is printed for the first run that has it.
    An interrupt, or an error of ``check`` for a finished run, ends all of them, and the next call begins them anew.
    """
    for run in runs:
        if run.is_done:
            check(run)
    waiting = [run for run in runs if not run.has_result]
    stop, failed, reported = Event(), [], set()
    bar = tqdm(total=len(runs), initial=len(runs) - len(waiting), desc=what)
    with ThreadPoolExecutor(workers.jobs) as pool, bar:
        futures = {pool.submit(run_one, run, group, workers, stop): run for run in waiting}
        try:
            for future in as_completed(futures):
                run = futures[future]
                if future.result():
                    check(run)
                else:
                    failed += [] if run.has_result else [run]
                    if (error := run.error()) not in reported:
                        reported.add(error)
                        told = run.failure().splitlines()[-1] if run.has_result else run.failure()
                        bar.write(f"failed: {run.name} ({run.folder / 'log.txt'}):\n{told}", file=sys.stderr)
                bar.update()
        except BaseException:
            stop.set()
            pool.shutdown(cancel_futures=True)
            raise
    return failed


def run_one(run: Run, group: str, workers: Workers, stop: Event) -> bool:
    """Whether it has ended well. Weights & Biases shows it beside its siblings."""
    arguments = ["fit", "--config", str(run.write_config("config.yaml", group))]
    shown = {"WANDB_RUN_GROUP": group, "WANDB_JOB_TYPE": run.variant, "WANDB_NAME": run.name}
    with workers.take() as worker:
        if worker.run(arguments, worker.resources(run.config["trainer"]) | shown, run.folder / "log.txt", stop):
            run.folder.joinpath(DONE).touch()
    return run.is_done
