"""Finds the columns of a table that identify a row or a person, by their names and their values. R = rows.

A resumed run finds its person column again, so a change to these rules changes the split of stored runs.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import NamedTuple

import numpy as np

from lightning_fed.data.preprocessing import FEW_VALUES
from lightning_fed.files.columns import factorize, matches
from lightning_fed.files.rows import column_name
from lightning_fed.files.table import DATE, Table

NUMBER = "(id|identifier|no|nr|num|number|code|key|ref)"
PERSON_NAME = re.compile(
    rf"(^|_)(patient(en)?|pat|pt|u?subj(ect)?|participant|person|respondent|customer|user|student|member)_?{NUMBER}$"
    r"|^(id_?)?(patient|subj(ect)?|participant|person|respondent|individual)(_name)?$"
    rf"|^(p?id|mrn|ssn|pseudonym|(nhs|medical_record)_{NUMBER})$"
)
ID_NAME = re.compile(rf"(^|_)(id|uu?id|identifier)$|^id_|^row_?names?$|^(record|case|row|serial|chart)_?{NUMBER}$")
TIME_NAME = re.compile(r"(^|_)(t|age|year|quarter|month|week|day|hour|minute|date|time|period|visit|wave|step)s?(_|$)")
COMPARED_COLUMNS = 30  # at each end of a table, besides those with a telling name
COMPARED_PAIRS = 2000


class Identifiers(NamedTuple):
    """The columns that are ids, and the column whose equal values mark the rows of one person, if any."""

    columns: list[str]
    person: str | None


class Column:
    """A column of numbers or words.

    Attributes:
        values: the numbers, or a code for each word; NaN if missing, ``[R]``.
        distinct: the sorted values.
        chance: that two rows have the same value.
    """

    def __init__(self, table: Table, name: str) -> None:
        self.name, self.words, self.is_text = name, _words(name), True
        with suppress(ValueError):
            if table.is_numeric(name):
                self.values = table.numbers(name)
                self.is_text = bool((np.abs(self.values) > 2**53).any())  # floats would merge such ids
        if self.is_text:
            self.values = np.where(table.is_missing(name), np.nan, factorize(table.text(name))[0])
        self.rows = np.flatnonzero(~np.isnan(self.values))
        self.distinct, self.sizes = np.unique(self.values[self.rows], return_counts=True)
        self.count, self.chance = len(self.distinct), ((self.sizes / len(self.rows)) ** 2).sum()
        self.is_whole = bool(self.count and self.distinct[0] >= 0 and (self.distinct % 1 == 0).all())
        is_date = self.is_text and matches(table.text(name)[:100], DATE).mean() > 0.5
        self.is_time = bool(is_date or TIME_NAME.search(self.words))
        needed = 3 if re.search(f"{NUMBER}$", self.words) else FEW_VALUES // 2  # a "subject" may be mathematics
        self.names_person = bool(PERSON_NAME.search(self.words)) and self.is_whole and self.count > needed
        self.names_id = bool(ID_NAME.search(self.words)) and self.is_whole and self.count > FEW_VALUES

    def has_fixed_digits(self, at_least: int) -> bool:
        return len(f"{self.distinct[-1]:.0f}") == len(f"{self.distinct[0]:.0f}") >= at_least

    def looks_assigned(self) -> bool:
        """Whether the distinct values are words, or integers that are serial or equally long."""
        is_serial = self.count**2 > 10 * np.ptp(self.distinct)
        return self.is_text or (self.is_whole and (is_serial or self.has_fixed_digits(6)))

    def pairs(self, within: np.ndarray | None = None) -> np.ndarray:
        """Some pairs of rows with the same value, and the same group ``within`` if given, ``[2, pairs]``."""
        keys = np.stack([self.values] if within is None else [self.values, within])
        order = self.rows[np.lexsort(keys[:, self.rows])]
        pairs = np.stack([order[:-1], order[1:]])[:, (np.diff(keys[:, order]) == 0).all(axis=0)]
        return pairs[:, :: 1 + pairs.shape[1] // COMPARED_PAIRS]

    def is_constant_in(self, pairs: np.ndarray) -> bool:
        """Whether the rows of nearly all pairs have the same value, and not by chance."""
        differences = self.values[pairs[0]] - self.values[pairs[1]]
        differences = differences[~np.isnan(differences)]
        expected = (1 - self.chance) * len(differences)
        return bool(expected >= 8 and np.count_nonzero(differences) <= 0.05 * expected)

    def is_erratic_in(self, rows: np.ndarray) -> bool:
        """Whether it goes up and down along these rows, as an age group does not along ages."""
        steps = np.sign(np.nan_to_num(np.diff(self.values[rows])))
        return bool(np.count_nonzero(np.diff(steps[steps != 0])) >= 5)


def find_identifiers(
    table: Table, client_column: str | None, target: str | None = None, inputs: Collection[str] = ()
) -> Identifiers:
    """The identifiers of a table. The client column, the target and declared ``inputs`` are none."""
    columns = []
    named = [name for name in table.columns if PERSON_NAME.search(_words(name)) or ID_NAME.search(_words(name))]
    for name in sorted({*table.outer_columns(COMPARED_COLUMNS), *named}):
        with suppress(ValueError):  # a column of arrays
            columns.append(Column(table, name))
    site = Column(table, client_column) if client_column and table.find(client_column) else None
    site = site if site is not None and site.count > 1 else None
    excluded = {table.find(name) for name in (*inputs, target or "", client_column or "")}
    candidates = [each for each in columns if each.name not in excluded and each.count]
    if site is not None:
        same_site = site.pairs()
        columns = [each for each in columns if not each.is_constant_in(same_site)]
    ids = {each.name for each in candidates if each.names_person or each.names_id or _numbers_rows(each, site)}
    persons = [each for each in candidates if _marks_persons(each, site, columns, target and table.find(target))]
    person = max(persons, key=_preference, default=None)
    ids |= {each.name for each in persons if person and each.count == person.count and each.looks_assigned()}
    has_inputs = inputs or table.columns.keys() - excluded - ids
    return Identifiers(sorted(ids) if has_inputs else [], None if person is None else person.name)


def number_persons(table: Table, name: str) -> np.ndarray:
    """The person of each row ``[R]``, from 0. A row without a value is a person of its own."""
    values = Column(table, name).values
    missing, codes = np.isnan(values), np.unique(values, return_inverse=True)[1]
    return np.where(missing, codes.max() + missing.cumsum(), codes)


def number_classes(table: Table, target: str) -> np.ndarray | None:
    """The class of each row ``[R]``, from 0; None if the target holds quantities."""
    column = Column(table, target)
    are_classes = column.is_text or column.count <= FEW_VALUES or (column.is_whole and 2 * column.count < len(table))
    return np.unique(column.values, return_inverse=True)[1] if are_classes else None


def _words(name: str) -> str:
    return column_name(name.replace(".", " ").replace("#", " no"))


def _preference(column: Column) -> tuple[int, ...]:
    return column.names_person, column.words != "id" and column.names_person, column.looks_assigned(), column.count


def _numbers_rows(column: Column, site: Column | None) -> bool:
    """Whether integers never repeat although measurements would, or count the rows of each site."""
    if column.is_text or column.is_time or not column.is_whole or column.count <= FEW_VALUES:
        return False
    if column.count == len(column.rows):
        gap = np.median(np.diff(column.distinct))
        return bool(column.count > 30 * gap or gap == 1 or column.has_fixed_digits(7))
    return bool(
        site is not None
        and _counts_from_one(column)
        and column.count > site.sizes.max() - 1
        and (not column.pairs(site.values).size)
    )


def _counts_from_one(column: Column) -> bool:
    return bool(column.is_whole and column.distinct[0] <= 1 and column.distinct[-1] <= column.count)


def _marks_persons(column: Column, site: Column | None, columns: Sequence[Column], target: str | None) -> bool:
    """Whether rows with the same value are one person's: they share a site and attributes such as sex or height."""
    size = len(column.rows)
    is_fine = column.count > FEW_VALUES and column.chance < 0.1 and 4 * column.count**2 >= size and not column.is_time
    if column.count == size or column not in columns or not (column.names_person or is_fine):
        return False
    pairs = column.pairs()
    constant = [each for each in columns if each is not column and each.is_constant_in(pairs)]
    if column.names_person:
        return bool(constant) or not _numbers_rows(column, site)
    evidence = column.names_id + sum(each.is_erratic_in(pairs[0]) for each in constant)
    is_assigned, repeats = column.looks_assigned() or column.names_id, size / column.count
    # A baseline measurement stands in for a missing id, if the outcome could be looked up by it.
    if not is_assigned and not (1.5 <= repeats <= FEW_VALUES and any(each.name == target for each in constant)):
        return False
    is_regular = np.ptp(column.sizes) == 0 or (pairs[1] - pairs[0] == 1).all()
    is_panel = is_assigned and 2 <= repeats <= column.count and (is_regular or (column.is_text and site is not None))
    if site is None:
        return bool(evidence + is_assigned + is_panel >= 3)
    if site.is_constant_in(pairs):
        return column.count >= 3 * site.count and bool(evidence or is_panel)
    if evidence < 3 and _counts_from_one(column):  # each site may number its own persons
        local = column.pairs(site.values)
        return sum(each.is_constant_in(local) for each in columns if each not in (column, *constant)) >= 2
    return evidence >= 3
