"""Run the experiments of the headline methods, print their tables and draw one figure.

Finished runs are read from the folder, so the command resumes. Empty the folder after changing an experiment.
"""

from __future__ import annotations

import argparse
from importlib import import_module
from pathlib import Path

from matplotlib.figure import Figure
from matplotlib.image import imread
from PIL import Image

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
SAMPLES = {
    "teacher_heun_35": "Diffusion teacher, 35 evaluations",
    "f_distill_1": "f-distill, one evaluation",
    "consistency_1": "Consistency training, one evaluation",
}


def append_samples(picture: Path, folder: Path) -> None:
    """Add the first four rows of each generator's samples below a picture."""
    top = Image.open(picture)
    figure = Figure(figsize=(top.width / 100, top.width / 600), layout="constrained")
    for axes, (name, title) in zip(figure.subplots(1, len(SAMPLES)), SAMPLES.items()):
        axes.imshow(imread(folder / f"{name}.png")[: 4 * 30 + 2], cmap="gray")
        axes.set(title=title, xticks=[], yticks=[])
    figure.savefig(folder / "samples.png", dpi=100)
    bottom = Image.open(folder / "samples.png")
    both = top.crop((0, 0, top.width, top.height + bottom.height))
    both.paste(bottom, (0, top.height))
    both.save(picture)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("experiments", nargs="+", choices=EXPERIMENTS)
    parser.add_argument("--folder", type=Path, default=Path("runs/papers"), help="for the runs and the figure")
    parser.add_argument("--samples", type=Path, help="adds the images that benchmarks.diffusion.fashion_mnist put here")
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
    if args.samples:
        append_samples(args.folder / "figure.png", args.samples)
    print(f"\nfigure: {args.folder / 'figure.png'}")


if __name__ == "__main__":
    main()
