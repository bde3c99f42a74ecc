"""Writes a table's rows together with a model's predictions."""

from __future__ import annotations

import csv
import os
import re
from itertools import chain, count
from pathlib import Path
from typing import Any

import pandas as pd
import pyarrow as pa

from lightning_fed.modules.tabular_model import TabularModel

FORMULA = re.compile(r"[\t\r\n]|\s*[=+\-@\uff1d\uff0b\uff0d\uff20]")
NUMBER = re.compile(r"[+-][\d.,]*\d([eE][+-]?\d+)?")


def write_predictions(model: TabularModel, rows: Any, out: str | None) -> Path:
    """Write the input's rows and columns in their order, followed by ``predicted_<target>`` and the probabilities.

    Args:
        model: trained.
        rows: a path or table.
        out: a CSV or Parquet file; by default ``predictions.csv``, with a number if that exists.

    Raises:
        ValueError: if ``out`` has another format or is the input, or the rows do not fit the model.
    """
    names = chain(["predictions.csv"], (f"predictions-{number}.csv" for number in count(2)))
    path = Path(out or next(name for name in names if not os.path.lexists(name))).expanduser()
    if path.suffix.lower() not in (".csv", ".parquet"):
        raise ValueError(f"out={out!r}: its name must end in .csv or .parquet.")
    sources = [each for each in (rows if isinstance(rows, list) else [rows]) if isinstance(each, (str, os.PathLike))]
    if any(path.resolve() == Path(each).expanduser().resolve() for each in sources):
        raise ValueError(f"out={out!r} is the input, which would be lost. Choose another file.")
    table = model._read_rows(rows)
    frame = pa.table(table.columns).to_pandas(integer_object_nulls=True)  # long ids do not fit floats
    predicted = model.predict(table).rename(columns={model.target: f"predicted_{model.target}"})
    while not {*predicted}.isdisjoint(frame):
        predicted = predicted.add_prefix("new_")
    frame = pd.concat([frame, predicted], axis=1)
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix.lower() == ".parquet":
        frame.to_parquet(path, index=False)
        return path
    for name in frame.select_dtypes(exclude=["number", "bool"]):
        frame[name] = pd.Series([*map(as_text, frame[name])], dtype=object)
    # Quotes keep a semicolon from starting a cell, and Excel needs the byte order mark to recognize UTF-8.
    text = frame.rename(columns=as_text).to_csv(index=False, quoting=csv.QUOTE_ALL)
    path.write_bytes(text.encode("ascii" if text.isascii() else "utf-8-sig"))
    return path


def as_text(cell: Any) -> Any:
    """Put an apostrophe before what a spreadsheet would evaluate."""
    return f"'{cell}" if isinstance(cell, str) and FORMULA.match(cell) and not NUMBER.fullmatch(cell) else cell
