"""Generate the manual's tables and the panels of its picture from benchmarks/papers/results/*.json.

    python -m benchmarks.papers.publish                      # from the committed results
    python -m benchmarks.papers.publish runs/papers/dfedsam.json   # after replacing one of them

A table follows a line `<!-- results: NAME -->` in docs/benchmarks/. Panels without results stay as they are.
"""

from __future__ import annotations

import argparse
import io
import json
import re
import shutil
from collections.abc import Sequence
from contextlib import redirect_stdout
from importlib import import_module
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure
from PIL import Image

from benchmarks.papers.reproduce import EXPERIMENTS, RESULTS, SAMPLES, draw_samples
from benchmarks.papers.runs import Runs

DOCS = Path(__file__).parents[2] / "docs"
PICTURE = "images/headline-methods.png"
# Three panels to a row, and the samples below them.
PANELS = ("grokfast", "econtrol", "dfedsam", "modest", "sam_mnist", "neural_collapse", *SAMPLES)
GENERATORS = "fashion_generators"
TABLE = re.compile(r"<!-- results: (\w+) -->\n(?:.+\n)*")


def panel(height: int = 3) -> Any:
    return Figure(figsize=(4, height), dpi=100, layout="constrained").add_subplot()


def table(name: str, axes: Any) -> str:
    """Print an experiment's committed results into a string, and draw them."""
    results = json.loads((RESULTS / f"{name}.json").read_text())
    with redirect_stdout(io.StringIO()) as printed:
        if name == GENERATORS:
            import_module("benchmarks.diffusion.fashion_mnist").print_table(results)
        else:
            import_module(f"benchmarks.papers.{name}").report(Runs(None, results["runs"]), axes, results["seeds"])
    return printed.getvalue()


def with_tables(page: str) -> str:
    return TABLE.sub(lambda match: f"<!-- results: {match[1]} -->\n{table(match[1], panel())}", page)


def paste(name: str, axes: Any) -> None:
    row, column = divmod(PANELS.index(name), 3)
    axes.figure.savefig(drawn := io.BytesIO())
    picture = Image.open(DOCS / PICTURE)
    picture.paste(Image.open(drawn), (400 * column, 300 * row))
    picture.save(DOCS / PICTURE)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("files", nargs="*", type=Path, help="of reproduce, or the diffusion benchmark's results.json")
    files = parser.parse_args(arguments).files
    for file in files:
        if not file.is_file() or file.stem not in (*EXPERIMENTS, "results"):
            parser.error(f"{file}: expected reproduce's EXPERIMENT.json, or the diffusion benchmark's results.json")
    for file in files:
        shutil.copy(file, RESULTS / f"{GENERATORS if file.stem == 'results' else file.stem}.json")
        for name in SAMPLES:
            if (file.parent / f"{name}.png").exists():
                draw_samples(axes := panel(height=2), file.parent, name)
                paste(name, axes)
    for name in PANELS:
        if (RESULTS / f"{name}.json").exists():
            table(name, axes := panel())
            paste(name, axes)
    for page in (DOCS / "benchmarks").glob("*.md"):
        page.write_text(with_tables(page.read_text()))


if __name__ == "__main__":
    main()
