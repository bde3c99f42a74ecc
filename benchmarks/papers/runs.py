"""Training runs that return their learning curves, are stored, and are summarized over seeds."""

from __future__ import annotations

import json
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from lightning.pytorch import Callback, LightningModule, Trainer
from scipy.stats import sem, t

from benchmarks.quiet import QUIET
from lightning_fed import FederatedStrategy
from lightning_fed.cli import FederatedCLI

CONFIGS = Path(__file__).parents[2] / "configs/reproductions"
TUNING_SEED = 100
Curves = dict[str, list[float]]
Grids = Mapping[str, Sequence[float]]


class TrackedCurves(dict[str, list[float]]):
    """Remembers in ``used`` which curves were looked up."""

    def __init__(self, curves: Curves, used: Curves) -> None:
        super().__init__(curves)
        self.used = used

    def __getitem__(self, name: str) -> list[float]:
        self.used[name] = super().__getitem__(name)
        return self.used[name]


class Runs:
    """Calls a training function once per set of arguments, so that an interrupted experiment resumes.

    Args:
        folder: for the finished runs. With None, nothing is trained.
        known: curves by the names of runs, which need no training.

    Attributes:
        used: the curves that were looked up, by the names of runs: all that a table and a picture need.
    """

    def __init__(self, folder: Path | None, known: Mapping[str, Curves] | None = None) -> None:
        self.folder, self.known = folder, known or {}
        self.used: dict[str, Curves] = {}

    def __call__(self, train: Callable[..., Curves], **settings: Any) -> Curves:
        name = ",".join(f"{key}={value}" for key, value in sorted(settings.items()))
        curves = self.known.get(name) or self._trained(name, partial(train, **settings))
        return TrackedCurves(curves, self.used.setdefault(name, {}))

    def _trained(self, name: str, train: Callable[[], Curves]) -> Curves:
        if self.folder is None:
            raise LookupError(f"the results have no run {name}: reproduce the experiment, and publish it again.")
        path = self.folder / f"{name}.json"
        if not path.exists():
            started = time.process_time()
            curves = train()
            seconds = time.process_time() - started
            self.folder.mkdir(parents=True, exist_ok=True)
            unfinished = path.with_suffix(".partial")
            unfinished.write_text(json.dumps({"curves": curves, "cpu_seconds": seconds}))
            unfinished.replace(path)
            print(f"{self.folder.name} {name}: {seconds:.0f} s", file=sys.stderr, flush=True)
        return json.loads(path.read_text())["curves"]

    def save(self, path: Path, seeds: Sequence[int]) -> None:
        """Write the used curves with six significant digits, one run per line."""
        lines = []
        for name, curves in sorted(self.used.items()):
            rounded = {key: [float(f"{value:.6g}") for value in values] for key, values in curves.items()}
            lines.append(f"{json.dumps(name)}: {json.dumps(rounded)}")
        path.write_text(f'{{"seeds": {list(seeds)}, "runs": {{\n' + ",\n".join(lines) + "\n}}\n")


def tune(score: Callable[..., float], **grids: Sequence[float]) -> dict[str, float]:
    """Maximize a score on the tuning seed, sweeping one grid at a time from their middles until nothing changes."""
    best, previous = {name: grid[len(grid) // 2] for name, grid in grids.items()}, None
    while best != previous:
        previous = best
        for name, grid in grids.items():
            line = [best, *(best | {name: value} for value in grid)]
            best = max(line, key=lambda point: score(seed=TUNING_SEED, **point))
    for name, grid in grids.items():
        if best[name] in (grid[0], grid[-1]):
            print(f"tuning chose {name}={best[name]}, at the edge of {grid}: extend the grid.", file=sys.stderr)
    return best


class Recorder(Callback):
    """Records each validation, and ends the fit at the accuracy ``stop_at``."""

    def __init__(self, stop_at: float = np.inf) -> None:
        self.stop_at = stop_at
        self.curves: Curves = defaultdict(list)

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        values = {name: value for name, value in trainer.callback_metrics.items() if name.startswith("val/")}
        values |= {"step": trainer.global_step, "epoch": trainer.current_epoch + 1}
        if isinstance(trainer.strategy, FederatedStrategy):
            values |= {"round": trainer.strategy.round, "bytes": trainer.strategy.exchange.total_bytes}
        for name, value in values.items():
            self.curves[name].append(float(value))
        trainer.should_stop = float(values.get("val/acc", 0)) >= self.stop_at


def fit(module: LightningModule, *data: Any, callbacks: Sequence[Callback] = (), **settings: Any) -> Curves:
    recorder = Recorder()
    settings |= QUIET | {"accelerator": "cpu", "devices": 1, "num_sanity_val_steps": 0}
    Trainer(callbacks=[recorder, *callbacks], **settings).fit(module, *data)
    return recorder.curves


def fit_config(name: str, seed: int, overrides: dict[str, Any], stop_at: float = np.inf) -> Curves:
    """Train a config of ``configs/reproductions`` with command-line overrides; ``seed`` also draws the data split."""
    settings = {f"trainer.{key}": value for key, value in QUIET.items()}
    settings |= {"seed_everything": seed, "data.seed": seed, **overrides}
    options = [f"--{key}={value if isinstance(value, str) else json.dumps(value)}" for key, value in settings.items()]
    cli = FederatedCLI([f"--config={CONFIGS / name}.yaml", *options], run=False)
    recorder = Recorder(stop_at)
    cli.trainer.callbacks = [each for each in cli.trainer.callbacks if not isinstance(each, cli.save_config_callback)]
    cli.trainer.callbacks.append(recorder)
    cli.trainer.fit(cli.model, cli.datamodule)
    return recorder.curves


def cost_to_reach(curves: Curves, accuracy: float, cost: str) -> float:
    """The value of ``cost`` at the first validation with that accuracy, or infinity."""
    return next((spent for spent, got in zip(curves[cost], curves["val/acc"], strict=True) if got >= accuracy), np.inf)


def spread(values: Sequence[float], spec: str = ".1f") -> str:
    """The mean and the standard deviation."""
    return f"{np.mean(values):{spec}} ± {np.std(values, ddof=1):{spec}}"


def paired_difference(values: Sequence[float], controls: Sequence[float]) -> str:
    """The mean difference over seeds, with its 95 % interval by Student's t."""
    differences = np.subtract(values, controls)
    mean, margin = differences.mean(), t.ppf(0.975, len(differences) - 1) * sem(differences)
    return f"{mean:+.2f} ({mean - margin:+.2f} to {mean + margin:+.2f})"


def print_row(*cells: Any) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def print_header(*cells: Any) -> None:
    print_row(*cells)
    print("|---" * len(cells) + "|")


def describe(settings: Mapping[str, float]) -> str:
    return ", ".join(f"{name} {value:g}" for name, value in settings.items())


def draw(axes: Any, runs: Sequence[Curves], x: str, y: str, label: str) -> None:
    """One line per seed, all of one color."""
    (line,) = axes.plot(runs[0][x], runs[0][y], label=label, linewidth=1)
    for curves in runs[1:]:
        axes.plot(curves[x], curves[y], color=line.get_color(), linewidth=1)
    axes.legend(frameon=False, fontsize="small")
