"""The rows of several files as one table."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import numpy as np
import pyarrow as pa

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.files.table import Table


class JoinedTable(Table):
    """Tables with the same column names, one after another. Each keeps its decimal mark and its line numbers."""

    def __init__(self, parts: Sequence[Table], where: str) -> None:
        self.parts, self.separator = parts, max(part.separator for part in parts)
        super().__init__({name: self._joined(name) for name in parts[0].columns}, where, None, self.separator)

    def _joined(self, name: str) -> pa.ChunkedArray:
        if not self.separator:
            with suppress(pa.ArrowException):
                pieces = [pa.table({name: part.columns[name]}) for part in self.parts]
                return pa.concat_tables(pieces, promote_options="permissive")[name]
        return pa.chunked_array([chunk for part in self.parts for chunk in part.text(name).chunks]).cast(pa.string())

    def _marked_parts(self, rows: np.ndarray) -> list[tuple[Table, np.ndarray]]:
        pieces = np.split(rows, np.cumsum([*map(len, self.parts)]))
        return [(part, marked) for part, marked in zip(self.parts, pieces) if marked.any()]

    def place(self, rows: np.ndarray) -> str:
        (part, marked), *_ = self._marked_parts(rows)
        elsewhere = int(rows.sum() - marked.sum())
        return part.place(marked) + f" (and {elsewhere} in other files)" * bool(elsewhere)

    def filter(self, keep: np.ndarray) -> Table:
        return JoinedTable([part.filter(marked) for part, marked in self._marked_parts(keep)], self.where)

    def numbers(self, name: str, alternative: str = "") -> np.ndarray:
        return np.concatenate([part.numbers(self.require(name), alternative) for part in self.parts])


def join_tables(parts: Sequence[Table], where: str) -> Table:
    """Match the columns of several files, in any order and case, to those of the widest.

    Raises:
        ValueError: if two files each have a column that the other lacks.
    """
    widest = max(parts, key=lambda part: len(part.columns))
    by_first_row: dict[tuple[str, ...], Table] = {}
    for part in parts:
        found = {name: part.find(name) for name in widest.columns}
        absent = [name for name, own in found.items() if own is None]
        problem = f"{part.where} lacks the columns {absent[:10]} of {widest.where}"
        if others := sorted(part.columns.keys() - found.values()):
            instead = others[:10] if not part.separator or part.has_header() else "no header"
            raise ValueError(f"{problem}, and has {instead}. Use the same column names, or leave the file out.")
        if absent:
            rank_zero_warn(f"{problem}. Their values count as missing.")
        empty = pa.chunked_array([pa.repeat("" if part.separator else None, len(part))])
        part.columns = {name: empty if own is None else part.columns[own] for name, own in found.items()}
        other = by_first_row.setdefault(tuple(str(column[0]) for column in part.columns.values()), part)
        size = min(len(part), len(other))
        if other is not part and size > 1 and pa.table(part.columns)[:size] == pa.table(other.columns)[:size]:
            rank_zero_warn(f"{part.where} repeats the rows of {other.where}. If it is a copy, leave one out.")
    return parts[0] if len(parts) == 1 else JoinedTable(parts, where)
