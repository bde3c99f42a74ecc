"""Run the experiments of the headline methods, print their tables and draw one figure.

Finished runs are read from the folder, so the command resumes. Empty the folder after changing an experiment. It writes
nothing outside the folder; benchmarks.papers.publish puts its results into the manual.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure
from matplotlib.image import imread
from PIL import Image

from benchmarks.papers.runs import TUNING_SEED, Curves, Runs
from benchmarks.quiet import quieten

EXPERIMENTS = (
    "grokfast",
    "econtrol",
    "dfedsam_mnist",
    "dfedsam",
    "dfedsam_clean",
    "dfedsam_ring",
    "dfedsam_lenet",
    "modest",
    "sam_mnist",
    "sam_noise",
    "sam",
    "sam_long",
    "neural_collapse",
    "neural_collapse_long",
)
RESULTS = Path(__file__).parent / "results"
SAMPLES = {
    "teacher_heun_35": "Diffusion teacher, 35 evaluations",
    "f_distill_1": "f-distill, one evaluation",
    "consistency_1": "Consistency training, one evaluation",
}


def draw_samples(axes: Any, folder: Path, name: str) -> None:
    """The first four rows of a generator's samples."""
    axes.imshow(imread(folder / f"{name}.png")[: 4 * 30 + 2], cmap="gray")
    axes.set(title=SAMPLES[name], xticks=[], yticks=[])


def append_samples(picture: Path, folder: Path) -> None:
    top = Image.open(picture)
    figure = Figure(figsize=(top.width / 100, top.width / 600), layout="constrained")
    for axes, name in zip(figure.subplots(1, len(SAMPLES)), SAMPLES):
        draw_samples(axes, folder, name)
    figure.savefig(folder / "samples.png", dpi=100)
    bottom = Image.open(folder / "samples.png")
    both = top.crop((0, 0, top.width, top.height + bottom.height))
    both.paste(bottom, (0, top.height))
    both.save(picture)


def published_tuning(name: str) -> dict[str, Curves]:
    path = RESULTS / f"{name}.json"
    runs = json.loads(path.read_text())["runs"] if path.exists() else {}
    return {run: curves for run, curves in runs.items() if f"seed={TUNING_SEED}" in run.split(",")}


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("experiments", nargs="+", choices=EXPERIMENTS)
    parser.add_argument("--seeds", type=int, nargs="+", help="instead of the manual's, with its tuning runs")
    parser.add_argument("--folder", type=Path, default=Path("runs/papers"), help="for the runs and the figure")
    parser.add_argument("--samples", type=Path, help="adds the images that benchmarks.diffusion.fashion_mnist put here")
    args = parser.parse_args(arguments)
    if args.seeds and not (2 <= len(args.seeds) == len(set(args.seeds) - {TUNING_SEED}) and min(args.seeds) >= 0):
        parser.error(f"--seeds takes two or more different seeds from 0 up, other than the tuning seed {TUNING_SEED}")
    args.folder.mkdir(parents=True, exist_ok=True)
    columns = min(len(args.experiments), 3)
    rows = -(-len(args.experiments) // columns)
    figure = Figure(figsize=(4 * columns, 3 * rows), layout="constrained")
    for place, name in enumerate(args.experiments, 1):
        experiment = import_module(f"benchmarks.papers.{name}")
        seeds = args.seeds or experiment.SEEDS
        runs = Runs(args.folder / name, published_tuning(name) if args.seeds else None)
        print(f"\n{experiment.__doc__}\nSeeds:", *seeds, end="\n\n", flush=True)
        experiment.report(runs, figure.add_subplot(rows, columns, place), seeds)
        runs.save(args.folder / f"{name}.json", seeds)
    figure.savefig(args.folder / "figure.png", dpi=100)
    if args.samples:
        append_samples(args.folder / "figure.png", args.samples)
    print(f"\nfigure: {args.folder / 'figure.png'}")


if __name__ == "__main__":
    quieten()
    main()
