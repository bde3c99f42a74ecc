"""Run the experiments of the headline methods, print their tables and draw one figure.

Finished runs are read from the folder, so the command resumes. Empty the folder after changing an experiment.
"""

from __future__ import annotations

import argparse
from importlib import import_module
from pathlib import Path

from matplotlib.figure import Figure

from benchmarks.papers.runs import Runs
from benchmarks.quiet import quieten

EXPERIMENTS = (
    "grokfast",
    "econtrol",
    "dfedsam",
    "dfedsam_lenet",
    "modest",
    "sam",
    "sam_long",
    "neural_collapse",
    "neural_collapse_long",
)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("experiments", nargs="+", choices=EXPERIMENTS)
    parser.add_argument("--folder", type=Path, default=Path("runs/papers"), help="for the runs and the figure")
    args = parser.parse_args()
    quieten()
    columns = min(len(args.experiments), 3)
    rows = -(-len(args.experiments) // columns)
    figure = Figure(figsize=(4 * columns, 3 * rows), layout="constrained")
    for place, name in enumerate(args.experiments, 1):
        experiment = import_module(f"benchmarks.papers.{name}")
        print(f"\n{experiment.__doc__}", flush=True)
        experiment.report(Runs(args.folder / name), figure.add_subplot(rows, columns, place))
    figure.savefig(args.folder / "figure.png", dpi=100)
    print(f"\nfigure: {args.folder / 'figure.png'}")


if __name__ == "__main__":
    main()
