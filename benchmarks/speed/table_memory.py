"""Peak memory of the table and trace readers, as a multiple of the file's size. Needs Linux.

python -m benchmarks.speed.table_memory [--megabytes 50] [--only csv trace]
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import re
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from lightning_fed import AvailabilityTrace
from lightning_fed.data import ClientDataModule
from lightning_fed.data.preprocessing import EncodedTable, fit_input, fit_target
from lightning_fed.files.table_formats import as_table
from lightning_fed.partition import ByAttribute

CLIENTS = 100
COLUMNS = "site,age,dose,sex,weight,outcome"


def record(n: int) -> str:
    return f"site{n % CLIENTS},{n % 83},{n % 9973 / 100},{'fm'[n % 2]},{n % 1201 / 10},{'well' if n % 3 else 'ill'}"


def json_record(n: int) -> str:
    return json.dumps(dict(zip(COLUMNS.split(","), record(n).split(","))))


def read_records(path: Path, rows: int) -> Any:
    """Read, partition and encode, as before a fit of ``TabularModel``."""
    table = as_table(path, "train")
    data = ClientDataModule(table, client_column="site")
    train = np.concatenate(data.train_dataset.client_indices)
    inputs = {name: fit_input(table, name, train, None) for name in table.column_names[1:-1]}
    return EncodedTable(table, inputs, ("outcome", fit_target(table, "outcome", train, None)))


def read_trace(path: Path, rows: int) -> Any:
    return next(AvailabilityTrace(str(path)).changes(CLIENTS, 0))


def read_attribute(path: Path, rows: int) -> Any:
    return ByAttribute(path, column="site")(np.zeros(rows, dtype=np.int8), CLIENTS, 0)


# The header, the n-th line, and the reader. A comment makes the reader go row by row.
CASES = {
    "csv": (COLUMNS, record, read_records),
    "csv_with_comment": (COLUMNS + "\n# exported", record, read_records),
    "jsonl": ("", json_record, read_records),
    "trace": ("client,from,to", lambda n: f"{n % CLIENTS},{n},{n + 50}", read_trace),
    "attribute": ("sample,site", lambda n: f"{n},s{n % CLIENTS}", read_attribute),
}


def memory(field: str) -> int:
    return 1024 * int(re.findall(rf"{field}:\s+(\d+)", Path("/proc/self/status").read_text())[0])


def measure(read: Callable[[Path, int], Any], path: Path, rows: int) -> None:
    before, start = memory("VmRSS"), time.process_time()
    read(path, rows)
    ratio = (memory("VmHWM") - before) / path.stat().st_size
    print(f"| {path.suffix[1:]} | {rows:,} | {ratio:.1f} | {time.process_time() - start:.1f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=float, default=50)
    parser.add_argument("--only", nargs="+", choices=CASES, default=CASES)
    options = parser.parse_args()
    print("| File | Rows | Peak memory / file size | CPU seconds |\n|---|---|---|---|", flush=True)
    for name in options.only:
        header, line, read = CASES[name]
        with tempfile.TemporaryDirectory() as folder:
            path, rows = Path(folder, f"data.{name}"), 0
            with path.open("w") as file:
                size = file.write(header + "\n")
                while size < options.megabytes * 1e6:
                    size, rows = size + file.write(line(rows) + "\n"), rows + 1
            process = multiprocessing.get_context("fork").Process(target=measure, args=(read, path, rows))
            process.start()
            process.join()
            if process.exitcode:
                raise SystemExit(process.exitcode)


if __name__ == "__main__":
    main()
