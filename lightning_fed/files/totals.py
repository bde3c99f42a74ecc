"""Finds the rows of totals, subtotals and averages that spreadsheets add. R = rows."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

import numpy as np

from lightning_fed.files.columns import factorize, matches
from lightning_fed.files.joined_table import JoinedTable
from lightning_fed.files.table import Table

TOTAL = r"(grand |sub[ -]?)?total[es]?|totaal|sum|(zwischen)?summe|somme|suma|(ins)?gesamt(ergebnis)?|overall"
AVERAGE = "mean|average|avg|mittelwert|moyenne"
LABEL = rf"(?i)\b({TOTAL}|{AVERAGE}|all|combined|ergebnis)\b"
ONLY_LABEL = rf"(?i)^({TOTAL}|{AVERAGE}|all sites) ?(:|\(.*\))?$"
COMPARED_COLUMNS = 8  # at each end of a table
MIN_ROWS = 10  # below which an unlabeled row may be a sum by chance


def find_totals(table: Table, client_column: str | None) -> np.ndarray:
    """The rows that summarize others, bool ``[R]``. "Total" may be a category, so the numbers must confirm it."""
    if isinstance(table, JoinedTable):
        return np.concatenate([find_totals(part, client_column) for part in table.parts])
    site = table.find(client_column) if client_column else None
    found, labeled = np.zeros(len(table), dtype=bool), []
    names = table.outer_columns(COMPARED_COLUMNS)
    for name in dict.fromkeys([*names, *filter(None, [site])]):
        with suppress(ValueError):  # a column of arrays
            labeled += _labeled_rows(table, name)
    if site is not None:
        labels, codes = matches(table.text(site), ONLY_LABEL), factorize(table.text(site))[0]
        found = labels & (np.bincount(codes)[codes] == 1)
    unlabeled = ~np.logical_or.reduce([found, *labeled])
    last_is_sum, means = [], []
    for values in _columns_of_numbers(table, names):
        for rows in labeled:
            if any(_is_sum(values[rows], values[others]) for others in (unlabeled, ~rows)):
                found = found | rows
        means.append([_is_mean(values[rows], values[unlabeled]) for rows in labeled])
        if len(table) > MIN_ROWS and not np.isnan(values[-1]):
            last_is_sum.append(_is_sum(values[-1:], values[:-1]))
    for rows, agreements in zip(labeled, zip(*means)):
        if sum(agreements) > max(len(agreements) / 2, 1):
            found = found | rows
    found[-1] |= sum(last_is_sum) >= 2 or last_is_sum == [True]
    return found & ~found.all()


def _labeled_rows(table: Table, name: str) -> list[np.ndarray]:
    """Sets of rows that may be totals: all with a label in this column, and those with each of the last labels."""
    if table.has_only_numbers(name) or not (rows := matches(table.text(name), LABEL)).any():
        return []
    codes = factorize(table.text(name))[0]
    sets = [rows, rows & ~matches(table.text(name), rf"(?i)\b({AVERAGE})\b")]
    sets += [codes == code for code in np.unique(codes[rows])[-4:]]
    return [each for each in sets if 0 < 3 * each.sum() <= len(table)]


def _columns_of_numbers(table: Table, names: list[str]) -> Iterator[np.ndarray]:
    for name in names:
        with suppress(ValueError):  # reported if the column is used
            if table.is_numeric(name) and not np.isinf(values := table.numbers(name)).any():
                yield values


def _is_sum(totals: np.ndarray, others: np.ndarray) -> bool:
    """Subtotals with a grand total add up to twice the rest. Small integers add up by chance."""
    totals, others = totals[~np.isnan(totals)], others[~np.isnan(others)]
    if np.count_nonzero(others) < 2 or not totals.any():
        return False
    stands_out = np.abs(totals).max() > np.abs(others).max()
    sums = others.sum() * np.array([1, 2] if len(totals) > 2 else [1])
    rounding = 1e-3 if stands_out and len(totals) == 1 else 1e-6
    is_close = (abs(totals.sum() - sums) <= rounding * abs(sums)).any()
    return bool(is_close and (stands_out or (totals * 10 % 1).any()))


def _is_mean(row: np.ndarray, others: np.ndarray) -> bool:
    others = others[~np.isnan(others)]
    return len(row) == 1 and len(others) > MIN_ROWS and bool(abs(row[0] - others.mean()) < 0.01 * others.std())
