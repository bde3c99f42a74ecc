"""CPU time to read a wide CSV file and convert all its columns, as a multiple of ``pandas.read_csv``.

python -m benchmarks.speed.wide_tables [--rows 2000] [--columns 150 2000]
"""

from __future__ import annotations

import argparse
import tempfile
import time
import timeit
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from lightning_fed.data import ClientDataModule


def first_sample(path: Path) -> Any:
    return ClientDataModule(path, client_column="site").train_dataset[0]


def seconds(read: Callable[[Path], Any], path: Path) -> float:
    return timeit.timeit(lambda: read(path), timer=time.process_time, number=1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=2000)
    parser.add_argument("--columns", type=int, nargs="+", default=[150, 2000])
    options = parser.parse_args()
    print("| Columns | CPU seconds | pandas | Ratio |\n|---|---|---|---|")
    for width in options.columns:
        table = pd.DataFrame(np.random.default_rng(0).normal(size=(options.rows, width)).round(4)).add_prefix("gene_")
        table["site"] = np.resize([0, 1], options.rows)
        with tempfile.TemporaryDirectory() as folder:
            table.to_csv(path := Path(folder, "genes.csv"), index=False)
            repeats = range(max(3, 3000 // width))
            ours, theirs = np.median(
                [[seconds(read, path) for read in (first_sample, pd.read_csv)] for _ in repeats], 0
            )
        print(f"| {width:,} | {ours:.3f} | {theirs:.3f} | {ours / theirs:.1f} |")


if __name__ == "__main__":
    main()
