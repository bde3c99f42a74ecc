"""``lightning-fed columns``: draft the declarations of columns that all sites share, from this site's table.

::

    lightning-fed columns patients.csv --target outcome

Review the file before you share it: its categories and rounded ranges come from your rows.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import yaml

from lightning_fed.cli.errors import ConciseParser
from lightning_fed.data import ClientDataModule
from lightning_fed.data.identifiers import find_identifiers
from lightning_fed.data.preprocessing import category_counts, fit_input, fit_target, why_unused
from lightning_fed.files.table import Table

MIN_ROWS = 5  # of a category that is listed, since a rarer one could identify a person
HEADER = """\
# The columns that all sites train on. Review this draft before you share it:
# - Remove columns that are recorded after the outcome, or that a site lacks.
# - Add the categories of other sites. All sites must use the same spellings and units.
# - A range only sets the scale. Write a list instead for numbers that are codes.
"""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command with what follows ``columns``; returns the exit status."""
    parser = ConciseParser(
        prog="lightning-fed columns", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("table", help="this site's table")
    parser.add_argument("--target", required=True, help="the column to predict")
    parser.add_argument("--out", type=Path, default=Path("columns.yaml"), help="a new file (default: columns.yaml)")
    options = parser.parse_args(arguments)
    try:
        if options.out.exists():
            raise ValueError(f"{options.out} exists, and may have been reviewed. Delete it, or pass another --out.")
        table = ClientDataModule(options.table, num_clients=1, drop_missing=[options.target]).datasets.train
        if not isinstance(table, Table):
            raise ValueError(f"{options.table} is no table. Pass a CSV, Excel, Parquet or JSON Lines file.")
        text = HEADER + "".join(f"{line}\n" for line in draft(table, table.require(options.target)))
        options.out.write_text(text, encoding="utf-8")
    except (ValueError, OSError) as error:
        parser.error(str(error))
    print(f"{'columns:':<13}{options.out} (review it before you share it)")
    return 0


def draft(table: Table, target: str) -> Iterator[str]:
    """The lines of a config for ``TabularModel``."""
    rows, ids = np.arange(len(table)), find_identifiers(table, None, target).columns
    yield from ("model:", "  init_args:", f"    {entry('target', target)}")
    yield from ("    ignore: ['*']  # every column that is not declared", "    columns:")
    classes = fit_target(table, target, rows, None).get("categories")
    yield f"      {entry(target, classes or rounded_range(table.numbers(target)))}"
    for name in table.column_names:
        if name != target:
            yield f"      {input_line(table, name, rows, name in ids)}"


def input_line(table: Table, name: str, rows: np.ndarray, is_id: bool) -> str:
    if reason := why_unused(table, name, rows, is_id=is_id):
        return f"# {name!r} is left out, because it {reason}."
    encoding: Any = fit_input(table, name, rows, None)
    if "categories" not in encoding:
        return entry(name, rounded_range(table.numbers(name)))
    counts = category_counts(table, name, encoding)
    frequent = [category for category, count in zip(encoding["categories"], counts) if count >= MIN_ROWS]
    if len(frequent) < 2:
        return f"# {name!r} is left out, because it has no two categories with {MIN_ROWS} rows each here."
    return entry(name, frequent) + f"  # without those of fewer than {MIN_ROWS} rows" * (len(frequent) < len(counts))


def rounded_range(numbers: np.ndarray) -> dict[str, float]:
    """Round numbers around most values, which show neither the smallest nor the largest one."""
    known = np.sort(numbers[np.isfinite(numbers)])
    cut = min(max(MIN_ROWS, len(known) // 100), (len(known) - 1) // 4)
    low, high = (float(known[cut]), float(known[-1 - cut])) if len(known) else (0.0, 1.0)
    if low == high and len(known):  # nearly constant, such as the flag of a rare condition
        low, high = float(known[0]), float(known[-1])
    step = 10.0 ** math.floor(math.log10(high - low or abs(high) or 1))
    ends = math.floor(low / step), max(math.ceil(high / step), math.floor(low / step) + 1)
    return {
        key: int(end * step) if step >= 1 else float(f"{end * step:.12g}") for key, end in zip(("min", "max"), ends)
    }


def entry(name: str, value: Any) -> str:
    """One line of YAML, quoted so that ``no`` and ``007`` stay text."""
    options: Any = {"default_flow_style": True, "sort_keys": False, "allow_unicode": True, "width": math.inf}
    return str(yaml.safe_dump({name: value}, **options)).strip()[1:-1]
