"""What runs have reached: one table, one file of numbers, one picture."""

from __future__ import annotations

import csv
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import numpy as np

from lightning_fed.callbacks.figures import new_figure
from lightning_fed.comparison.configs import BASELINES
from lightning_fed.comparison.runs import Run
from lightning_fed.compat.storage.records import check_folder, read_record, write_record

if TYPE_CHECKING:
    from matplotlib.figure import Figure

NUMBERS, SETTINGS = "results.csv", "metric.json"
# Lines of the baselines, in the order of BASELINES.
BASELINE_STYLES = dict(zip(BASELINES, ("--", ":")))
AXES = {"epoch": "rounds", "bytes": "bytes sent", "virtual_seconds": "virtual seconds"}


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

    def end(self, name: str) -> float:
        """A column's last value; raises a ValueError if there is none of this name."""
        if name not in self.columns:
            raise ValueError(f"{name!r} was not measured. There are {', '.join(self.columns)}.")
        return float(self.columns[name][-1])

    def until(self, metric: str, target: float, mode: Literal["max", "min"], spent: str) -> float:
        """How much of a column was spent when the metric had reached the target; NaN: it never has."""
        values = self.columns[metric]
        reached = values >= target if mode == "max" else values <= target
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
            runs.setdefault(row.pop("variant"), {}).setdefault(row.pop("run"), []).append(row)
        histories = {variant: [*map(History.of_rows, of_variant.values())] for variant, of_variant in runs.items()}
        return cls(histories, **settings)

    def ends(self, variant: str) -> np.ndarray:
        """The metric at the end of each run."""
        return np.array([history.end(self.metric) for history in self.histories[variant]])

    def ranking(self) -> list[str]:
        """Variants, the best mean first."""
        sign = -1 if self.mode == "max" else 1
        return sorted(self.histories, key=lambda variant: sign * float(self.ends(variant).mean()))

    def table(self) -> list[list[str]]:
        """Head and rows, the best variant first."""
        head = ["variant", f"{self.metric}, mean ± deviation", "behind the best (95 %)", "rounds", "bytes sent"]
        if self.target is not None:
            head += [f"rounds to {self.target:g}", f"bytes to {self.target:g}"]
        order = self.ranking()
        return [head, *(self._row(variant, order[0]) for variant in order)]

    def _row(self, variant: str, best: str) -> list[str]:
        ends, runs = self.ends(variant), self.histories[variant]
        deviation = f" ± {ends.std(ddof=1):.4f}" if len(ends) > 1 else ""
        row = [variant, f"{ends.mean():.4f}{deviation}", "" if variant == best else self._behind(variant, best)]
        row += [f"{np.mean([run.end(name) for run in runs]):,.0f}" for name in ("epoch", "bytes")]
        if self.target is not None:
            for spent in ("epoch", "bytes"):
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
        folder.joinpath("table.md").write_text(as_markdown(table))
        folder.joinpath("table.tex").write_text(as_latex(table))
        self._write_numbers(folder / NUMBERS)
        self.draw().savefig(folder / "curves.png", dpi=150)

    def _write_numbers(self, path: Path) -> None:
        runs = [(variant, run, history) for variant, all in self.histories.items() for run, history in enumerate(all)]
        names = [*dict.fromkeys(name for *_, history in runs for name in history.columns)]
        with open(path, "w", newline="") as file:
            writer = csv.writer(file)
            writer.writerow(["variant", "run", *names])
            for variant, run, history in runs:
                for index in range(len(history.columns["epoch"])):
                    row = [history.columns[name][index] if name in history.columns else "" for name in names]
                    writer.writerow([variant, run, *row])

    def axes(self) -> dict[str, str]:
        """What runs have spent, with its label: rounds, and bytes and virtual seconds if some have spent any."""
        runs = [run for of_variant in self.histories.values() for run in of_variant]
        return {name: label for name, label in AXES.items() if any(run.end(name) > 0 for run in runs)}

    def scale(self, spent: str) -> Literal["linear", "log"]:
        """Of an axis: logarithmic if some variants spend ten times as much as others, which would be a thin stripe."""
        ends = [run.end(spent) for variant, runs in self.histories.items() if variant not in BASELINES for run in runs]
        return "log" if ends and max(ends) > 10 * min(ends) > 0 else "linear"

    def curve(self, variant: str, spent: str) -> tuple[np.ndarray, np.ndarray] | None:
        """What a variant's runs had spent on average, ``[E]``, and the metric of each of them, ``[runs, E]``.

        None if they spend nothing of it, or have not communicated: their rounds are no rounds of the others.
        """
        runs = [run for run in self.histories[variant] if run.end(spent) > 0]
        if not runs or variant in BASELINES:
            return None
        length = min(len(run.columns[spent]) for run in runs)
        x = np.mean([run.columns[spent][:length] for run in runs], axis=0)
        return x, np.stack([run.columns[self.metric][:length] for run in runs])

    def draw(self) -> Figure:
        """The metric over all that was spent: the mean over seeds, and their range; of a baseline, where it ends."""
        from matplotlib.ticker import EngFormatter

        spent = self.axes()
        figure = new_figure(4.2 * len(spent) + 1.5, 4)
        panels = figure.subplots(1, len(spent), sharey=True, squeeze=False)[0]
        for axes, (name, label) in zip(panels, spent.items()):
            for number, variant in enumerate(self.ranking()):
                color, style = f"C{number % 10}", "-" if number < 10 else "--"
                if variant in BASELINES:
                    level, style = self.ends(variant).mean(), BASELINE_STYLES[variant]
                    axes.axhline(level, color="0.2", linewidth=1.2, linestyle=style, label=variant)
                elif (curve := self.curve(variant, name)) is not None:
                    x, y = curve
                    axes.plot(x, y.mean(axis=0), color=color, linestyle=style, label=variant)
                    axes.fill_between(x, y.min(axis=0), y.max(axis=0), color=color, alpha=0.1, linewidth=0)
            axes.set(xlabel=label, ylabel=self.metric if axes is panels[0] else "", xscale=self.scale(name))
            axes.xaxis.set_major_formatter(EngFormatter(sep=""))  # 100M
            axes.grid(color="0.9")
            axes.spines[["top", "right"]].set_visible(False)
        handles, labels = panels[0].get_legend_handles_labels()
        seeds = max(map(len, self.histories.values()))
        title = f"mean and range\nof {seeds} seeds" if seeds > 1 else None
        figure.legend(handles, labels, loc="outside right center", frameon=False, title=title, alignment="left")
        return figure


def read_rows(path: Path) -> list[dict[str, str]]:
    """The rows of a CSV record; raises a ValueError if it is damaged or its folder has a newer format."""
    check_folder(path.parent)
    try:
        with open(path, newline="") as file:
            return [*csv.DictReader(file)]
    except (csv.Error, UnicodeDecodeError) as error:
        raise ValueError(f"{str(path)!r} is damaged ({error}): restore it from a copy.") from error


def as_markdown(table: Sequence[Sequence[str]]) -> str:
    head, *rows = table
    return "".join(f"| {' | '.join(row)} |\n" for row in (head, ["---"] * len(head), *rows))


def as_latex(table: Sequence[Sequence[str]]) -> str:
    """For ``booktabs``."""
    special = str.maketrans({"_": r"\_", "%": r"\%", "&": r"\&", "#": r"\#", "±": r"$\pm$"})
    head, *rows = [" & ".join(cell.translate(special) for cell in row) + r" \\" for row in table]
    columns = "l" + "r" * (len(table[0]) - 1)
    begin, end = rf"\begin{{tabular}}{{{columns}}}", r"\end{tabular}"
    return "\n".join([begin, r"\toprule", head, r"\midrule", *rows, r"\bottomrule", end]) + "\n"
