"""What runs have reached: one table, one file of numbers, one picture."""

from __future__ import annotations

import csv
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import numpy as np

from lightning_fed.callbacks.figures import literal_legend, new_figure
from lightning_fed.comparison.configs import BASELINES
from lightning_fed.comparison.names import from_csv, to_csv, to_latex, to_markdown
from lightning_fed.comparison.record import DIVERGED
from lightning_fed.comparison.runs import Run
from lightning_fed.compat.storage.records import check_folder, read_record, write_record

if TYPE_CHECKING:
    from matplotlib.figure import Figure

NUMBERS, SETTINGS = "results.csv", "metric.json"
# Lines of the baselines, in the order of BASELINES.
BASELINE_STYLES = dict(zip(BASELINES, ("--", ":")))
AXES = {"rounds": "rounds", "bytes": "bytes sent", "virtual_seconds": "virtual seconds"}
WORK = {"steps": "steps per client", "gradients": "gradient evaluations per client"}


@dataclass(frozen=True)
class History:
    """What one run has measured, epoch by epoch."""

    columns: dict[str, np.ndarray]

    @classmethod
    def of(cls, run: Run) -> History:
        """Raises a ValueError if the run has measured nothing."""
        path = run.folder / "history.csv"
        if not path.is_file():
            raise ValueError(f"{run.name} logged no metrics: a comparison needs a validation set.")
        rows = read_rows(path)
        if not rows or any(None in row or None in row.values() for row in rows):
            raise ValueError(f"{str(path)!r} is damaged: restore it, or delete its folder to repeat the run.")
        return cls.of_rows(rows)

    @classmethod
    def of_rows(cls, rows: Sequence[Mapping[str, str]]) -> History:
        """From text; what is missing is NaN."""
        return cls({name: np.array([float(row[name] or "nan") for row in rows]) for name in rows[0]})

    @property
    def was_aborted(self) -> bool:
        """Whether the run was stopped because its weights were not finite."""
        return DIVERGED in self.columns and bool(self.columns[DIVERGED][-1] == 1)

    def column(self, name: str) -> np.ndarray:
        """Raises a ValueError if there is none of this name, unless the run diverged before it was measured."""
        if name in self.columns:
            return self.columns[name]
        if self.was_aborted:
            return np.full(len(self.columns[DIVERGED]), np.nan)
        raise ValueError(f"{name!r} was not measured. There are {', '.join(self.columns)}.")

    def end(self, name: str) -> float:
        """The last value of a :meth:`column`."""
        return float(self.column(name)[-1])

    def until(self, metric: str, target: float, mode: Literal["max", "min"], spent: str) -> float:
        """How much of a column was spent when the metric had reached the target; NaN: it never has."""
        values = self.column(metric)
        reached = np.isfinite(values) & (values >= target if mode == "max" else values <= target)
        return float(self.columns[spent][reached.argmax()]) if reached.any() else float("nan")


@dataclass(frozen=True)
class Results:
    """Histories of each variant, a run a seed.

    Args:
        histories: by variant, in the order of the seeds.
        metric: what is compared.
        mode: whether the largest or the smallest value is the best.
        target: a value of the metric, to tell what it costs to reach it.
    """

    histories: Mapping[str, Sequence[History]]
    metric: str
    mode: Literal["max", "min"]
    target: float | None = None

    @classmethod
    def read(cls, folder: Path) -> Results:
        """What :meth:`write` has written."""
        settings = read_record(folder / SETTINGS)
        runs: dict[str, dict[str, list[dict[str, str]]]] = {}
        for row in read_rows(folder / NUMBERS):
            of_run = runs.setdefault(from_csv(row.pop("variant")), {}).setdefault(row.pop("run"), [])
            of_run.append({from_csv(name): value for name, value in row.items()})

        def history(rows: list[dict[str, str]]) -> History:
            names = [name for name in rows[0] if any(row[name] for row in rows)]  # empty columns are other runs'
            return History.of_rows([{name: row[name] for name in names} for row in rows])

        histories = {variant: [*map(history, of_variant.values())] for variant, of_variant in runs.items()}
        return cls(histories, **settings)

    def ends(self, variant: str) -> np.ndarray:
        """The metric at the end of each run."""
        return np.array([history.end(self.metric) for history in self.histories[variant]])

    def diverged(self, variant: str) -> int:
        """The number of runs whose final metric is not finite."""
        return int((~np.isfinite(self.ends(variant))).sum())

    def label(self, variant: str) -> str:
        """A variant's name in a legend."""
        return f"{variant} (diverged)" if self.diverged(variant) else variant

    def ranking(self) -> list[str]:
        """Variants, the best mean first; those with a diverged run come last."""
        sign = -1 if self.mode == "max" else 1

        def rank(variant: str) -> tuple[int, float]:
            diverged = self.diverged(variant)
            return diverged, 0.0 if diverged else sign * float(self.ends(variant).mean())

        return sorted(self.histories, key=rank)

    def _runs(self) -> list[History]:
        return [run for of_variant in self.histories.values() for run in of_variant]

    def _progress(self) -> tuple[str, str]:
        """The column and label of rounds; results of earlier releases have only epochs."""
        return ("rounds", "rounds") if all("rounds" in run.columns for run in self._runs()) else ("epoch", "epochs")

    def _client_columns(self) -> dict[str, str]:
        """The labels of the columns that some run with ``evaluate="personal"`` has logged for the metric."""
        worst = "bottom" if self.mode == "max" else "top"
        labels = {f"clients_{worst}_tenth": "worst tenth", "clients_std": "deviation over clients"}
        named = {f"{self.metric}/{end}": label for end, label in (labels | {"new_clients": "new clients"}).items()}
        return {name: label for name, label in named.items() if any(name in run.columns for run in self._runs())}

    def table(self) -> list[list[str]]:
        """Head and rows, the best variant first."""
        column, label = self._progress()
        has_work = any("gradients" in run.columns for run in self._runs())
        costs = {column: label, **(WORK if has_work else {}), "bytes": AXES["bytes"]}
        head = ["variant", f"{self.metric}, mean ± deviation", "behind the best (95 %)"]
        head += [*self._client_columns().values(), *costs.values()]
        if self.target is not None:
            head += [f"{label} to {self.target:g}", f"bytes to {self.target:g}"]
        order = self.ranking()
        return [head, *(self._row(variant, order[0], [*costs]) for variant in order)]

    def _row(self, variant: str, best: str, costs: Sequence[str]) -> list[str]:
        runs = self.histories[variant]
        behind = "" if variant == best or self.diverged(variant) else self._behind(variant, best)
        row = [variant, mean_and_deviation(self.ends(variant)), behind]
        for name in self._client_columns():
            is_logged = all(name in run.columns for run in runs)
            row.append(mean_and_deviation(np.array([run.end(name) for run in runs])) if is_logged else "")
        counts_work = all("gradients" in run.columns and np.isfinite(run.end("gradients")) for run in runs)
        for name in costs:
            is_known = counts_work or name not in WORK
            row.append(f"{np.mean([run.end(name) for run in runs]):,.0f}" if is_known else "not recorded")
        if self.target is not None:
            for spent in (costs[0], "bytes"):
                until = np.array([run.until(self.metric, self.target, self.mode, spent) for run in runs])
                reached = np.isfinite(until).sum()
                mean = f"{np.nanmean(until):,.0f}" if reached else "never"
                row.append(mean if reached in (0, len(runs)) else f"{mean} ({reached} of {len(runs)} seeds)")
        return row

    def _behind(self, variant: str, best: str) -> str:
        """The mean difference, paired by seed, and its 95 % confidence interval by Student's t."""
        from scipy.stats import t

        count = min(len(self.ends(variant)), len(self.ends(best)))
        gaps = (self.ends(best)[:count] - self.ends(variant)[:count]) * (1 if self.mode == "max" else -1)
        if count < 2 or np.ptp(gaps) == 0:
            return f"{gaps.mean():.4f}"
        mean, margin = gaps.mean(), t.ppf(0.975, count - 1) * gaps.std(ddof=1) / np.sqrt(count)
        return f"{mean:.4f} ({mean - margin:.4f} to {mean + margin:.4f})"

    def write(self, folder: Path) -> None:
        """``results.csv``, ``table.md``, ``table.tex``, ``curves.png``, and in ``metric.json`` what is compared."""
        table = self.table()
        settings = {"metric": self.metric, "mode": self.mode, "target": self.target}
        write_record(folder / SETTINGS, settings)
        folder.joinpath("table.md").write_text(as_markdown(table), encoding="utf-8")
        folder.joinpath("table.tex").write_text(as_latex(table), encoding="utf-8")
        self._write_numbers(folder / NUMBERS)
        self.draw().savefig(folder / "curves.png", dpi=150)

    def _write_numbers(self, path: Path) -> None:
        runs = [(variant, run, history) for variant, all in self.histories.items() for run, history in enumerate(all)]
        names = [*dict.fromkeys(name for *_, history in runs for name in history.columns)]
        with open(path, "w", newline="", encoding="utf-8") as file:
            writer = csv.writer(file)
            writer.writerow(["variant", "run", *map(to_csv, names)])
            for variant, run, history in runs:
                for index in range(len(history.columns["epoch"])):
                    row = [history.columns[name][index] if name in history.columns else "" for name in names]
                    writer.writerow([to_csv(variant), run, *row])

    def axes(self) -> dict[str, str]:
        """What runs have spent, with its label: rounds, and bytes and virtual seconds if some have spent any."""
        axes = dict([self._progress()]) | {name: label for name, label in AXES.items() if name != "rounds"}
        first = next(iter(axes))
        return {
            name: label
            for name, label in axes.items()
            if name == first or any(run.end(name) > 0 for run in self._runs())
        }

    def scale(self, spent: str) -> Literal["linear", "log"]:
        """Of an axis: logarithmic if some variants spend ten times as much as others, which would be a thin stripe."""
        compared = [runs for variant, runs in self.histories.items() if variant not in BASELINES]
        ends = [run.end(spent) for runs in compared for run in runs if not run.was_aborted]
        return "log" if ends and max(ends) > 10 * min(ends) > 0 else "linear"

    def curve(self, variant: str, spent: str) -> tuple[np.ndarray, np.ndarray] | None:
        """What a variant's runs had spent on average, ``[E]``, and the metric of each of them, ``[runs, E]``.

        None if they spend nothing of it, or have not communicated: their rounds are no rounds of the others.
        """
        runs = [run for run in self.histories[variant] if run.end(spent) > 0]
        if not runs or variant in BASELINES:
            return None
        # Seeds differ in their number of validations: align them from the first to the last, which the table shows.
        length = max(len(run.columns[spent]) for run in runs)
        places = [np.linspace(0, len(run.columns[spent]) - 1, length).round().astype(int) for run in runs]
        x = np.mean([run.columns[spent][at] for run, at in zip(runs, places)], axis=0)
        y = np.stack([run.column(self.metric)[at] for run, at in zip(runs, places)])
        return x, np.where(np.isfinite(y), y, np.nan)

    def level(self, variant: str) -> float:
        """The mean final metric; NaN if a run diverged."""
        return float("nan") if self.diverged(variant) else float(self.ends(variant).mean())

    def draw(self) -> Figure:
        """The metric over all that was spent: the mean over seeds, and their range; of a baseline, where it ends."""
        from matplotlib.ticker import EngFormatter

        spent = self.axes()
        figure = new_figure(4.2 * len(spent) + 1.5, 4)
        panels = figure.subplots(1, len(spent), sharey=True, squeeze=False)[0]
        handles = {}
        for axes, (name, label) in zip(panels, spent.items()):
            for number, variant in enumerate(self.ranking()):
                color, style = f"C{number % 10}", "-" if number < 10 else "--"
                if variant in BASELINES:
                    level, style = self.level(variant), BASELINE_STYLES[variant]
                    handles[variant] = axes.axhline(level, color="0.2", linewidth=1.2, linestyle=style)
                    continue
                x, y = self.curve(variant, name) or (np.zeros(0), np.zeros((1, 0)))
                marker = "o" if np.isfinite(y.mean(axis=0)).sum() == 1 else None
                [handles[variant]] = axes.plot(x, y.mean(axis=0), color=color, linestyle=style, marker=marker)
                axes.fill_between(x, y.min(axis=0), y.max(axis=0), color=color, alpha=0.1, linewidth=0)
            axes.set(xlabel=label, xscale=self.scale(name))
            axes.set_ylabel(self.metric if axes is panels[0] else "", parse_math=False)
            axes.xaxis.set_major_formatter(EngFormatter(sep=""))  # 100M
            axes.grid(color="0.9")
            axes.spines[["top", "right"]].set_visible(False)
        seeds = max(map(len, self.histories.values()))
        title = f"mean and range\nof {seeds} seeds" if seeds > 1 else None
        entries = [(handle, self.label(variant)) for variant, handle in handles.items()]
        literal_legend(figure, entries, loc="outside right center", title=title, alignment="left")
        return figure


def mean_and_deviation(values: np.ndarray) -> str:
    """A metric over seeds, or in how many of them it is not finite."""
    if diverged := int((~np.isfinite(values)).sum()):
        return "diverged" if diverged == len(values) else f"diverged ({diverged} of {len(values)} seeds)"
    return f"{values.mean():.4f}" + (f" ± {values.std(ddof=1):.4f}" if len(values) > 1 else "")


def read_rows(path: Path) -> list[dict[str, str]]:
    """The rows of a CSV record; raises a ValueError if it is damaged or its folder has a newer format."""
    check_folder(path.parent)
    try:
        with open(path, newline="", encoding="utf-8-sig") as file:
            return [*csv.DictReader(file)]
    except (csv.Error, UnicodeDecodeError) as error:
        raise ValueError(f"{str(path)!r} is damaged ({error}): restore it from a copy.") from error


def as_markdown(table: Sequence[Sequence[str]], *, escape: bool = True) -> str:
    head, *rows = [[*map(to_markdown, row)] for row in table] if escape else table
    return "".join(f"| {' | '.join(row)} |\n" for row in (head, ["---"] * len(head), *rows))


def as_latex(table: Sequence[Sequence[str]]) -> str:
    """For ``booktabs``."""
    head, *rows = [" & ".join(map(to_latex, row)) + r" \\" for row in table]
    columns = "l" + "r" * (len(table[0]) - 1)
    begin, end = rf"\begin{{tabular}}{{{columns}}}", r"\end{tabular}"
    return "\n".join([begin, r"\toprule", head, r"\midrule", *rows, r"\bottomrule", end]) + "\n"
