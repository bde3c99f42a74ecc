"""Turns the columns of a table into a network's inputs and targets. R = rows, F = input features.

An *encoding* describes one column in plain values: ``{"center": c, "scale": s}`` or ``{"categories": [...]}``.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.files.client_ids import id_order
from lightning_fed.files.columns import factorize, matches
from lightning_fed.files.rows import column_name
from lightning_fed.files.table import DATE, MISSING_NUMBER, Table

Encoding = dict[str, Any]
MAX_CATEGORIES = 1000  # of an input column; rarer ones count as missing
FEW_VALUES = 20  # up to which integers may be classes, and a column is not taken for an id
FAR = 6.0  # of a standardized number: the width of its declared range beyond either end
PERSONAL_TEXT = re.compile(
    r"(^|_)((first|last|middle|given|family|maiden|sur|fore|full|patient)_?name|e_?mail|(tele)?phone|address)(_|$)|^name$"
)
OR_DECLARE = "; for categories, declare the column as 'category' in the model's columns"
BOOLEANS = {"true": "true", "yes": "true", "false": "false", "no": "false"}


def declared_encoding(declaration: Any) -> Encoding | None:
    """The encoding for a range or a list of categories; None if it must be fitted."""
    if isinstance(declaration, Mapping):
        low, high = declaration["min"], declaration["max"]
        return {"center": (low + high) / 2, "scale": (high - low) / 4}
    return {"categories": [*map(str, declaration)]} if isinstance(declaration, list) else None


def fit_input(table: Table, name: str, rows: np.ndarray, kind: str | None, *, is_id: bool = False) -> Encoding | None:
    """The encoding of an input column, from these rows only; None, with a warning, if the column is not used."""
    if kind is None and (reason := why_unused(table, name, rows, is_id=is_id)):
        rank_zero_warn(
            f"Column {name!r} is not used, because it {reason}. List it in the model's ignore to confirm this, or in "
            "its columns to use it."
        )
        return None
    if _holds_quantities(table, name, rows) if kind is None else kind == "number":
        return _standardization(_finite(table, name)[rows])
    if kind is None and matches(table.text(name), r"^-?\d[\d.,]* ?(\pL|°)(\pL|/)*$")[rows].mean() > 0.5:
        rank_zero_warn(f"Column {name!r} is read as categories. If it holds quantities, remove their unit.")
    return {"categories": sorted(_by_frequency(table, name, rows)[:MAX_CATEGORIES], key=id_order)}


def why_unused(table: Table, name: str, rows: np.ndarray, *, is_id: bool = False) -> str:
    """Why an undeclared column is no input, such as "holds dates"; empty if it is one."""
    if is_id:
        return "looks like an id"
    return _why_unused(table, name, rows, _finite(table, name)[rows] if _holds_quantities(table, name, rows) else None)


def _holds_quantities(table: Table, name: str, rows: np.ndarray) -> bool:
    """Numbers beside many different codes such as ``PC 17599`` are codes too, if most of the values are distinct."""
    if not table.is_numeric(name, rows):
        return False
    if table.has_only_numbers(name):
        return True
    text = table.text(name)
    if len(text.unique()) <= FEW_VALUES and matches(text, r"^\d+ ?\+$").any():  # levels such as 0, 1, 2, 3+
        return False
    codes = text.take(rows[matches(text, r"^\pL.*\d")[rows]])
    return len(codes.unique()) <= FEW_VALUES or not _why_unused(table, name, rows, None)


def _why_unused(table: Table, name: str, rows: np.ndarray, numbers: np.ndarray | None) -> str:
    is_named_id = re.search(r"(^|_)id$|^index$|^unnamed", column_name(name))
    if numbers is not None:
        count = len(np.unique(numbers))
        is_counter = count == len(rows) and (numbers % 1 == 0).all() and (np.diff(numbers) > 0).all()
        is_id = (is_named_id and count > min(FEW_VALUES, len(rows) - 1)) or (is_counter and count > FEW_VALUES)
        return "looks like an id" if is_id else ""
    text = table.text(name).take(rows)
    filled, count = (~matches(text, MISSING_NUMBER)).sum(), len(text.unique())
    if not filled:
        return "is empty"
    if 2 * matches(text, DATE).sum() > filled:
        return "holds dates"
    if count > FEW_VALUES and PERSONAL_TEXT.search(column_name(name)):
        return "looks like persons' names or addresses"
    return "looks like an id or free text" if count > FEW_VALUES and (is_named_id or 2 * count > filled) else ""


def fit_target(table: Table, name: str, rows: np.ndarray, kind: str | None) -> Encoding:
    """The encoding of the target, from these rows only.

    Raises:
        ValueError: if it is missing in a row, is constant, or has too many classes.
    """
    text = table.text(name)
    _require_target(table, name, matches(text, MISSING_NUMBER) & ~matches(text, "(?i)^(none|-)$"))
    if len(text.take(rows).unique()) < 2:
        raise ValueError(
            f"{table.where}: the target {name!r} has only one class or value in the training rows. Choose another "
            "column, or add rows."
        )
    if kind == "number" or (kind is None and table.is_numeric(name, rows)):
        numbers = _finite(table, name)
        _require_target(table, name, np.isnan(numbers))
        count, is_whole = len(np.unique(numbers[rows])), (numbers[rows] % 1 == 0).all()
        are_classes = kind is None and is_whole and count <= max(min(FEW_VALUES, len(rows) // 2), 2)
        if kind is None and is_whole and count > 2:
            rank_zero_warn(
                f"The target {name!r} has {count} different integers, which are treated as "
                f"{'classes' if are_classes else 'quantities'}. Set the model's task to classification or regression."
            )
        if not are_classes:
            return _standardization(numbers[rows])
    classes = _by_frequency(table, name, rows, is_target=True)
    if kind is None and len(classes) > max(FEW_VALUES, len(rows) // 2):
        raise ValueError(
            f"{table.where}: the target {name!r} has {len(classes)} classes in {len(rows)} rows. Choose another "
            "column, or set the model's task."
        )
    return {"categories": sorted(classes, key=id_order)}


def _require_target(table: Table, name: str, missing: np.ndarray) -> None:
    table.reject_missing(name, missing, "is the target, but has no value")


def _finite(table: Table, name: str) -> np.ndarray:
    numbers = table.numbers(name, OR_DECLARE)
    table.reject(name, np.isinf(numbers), "is infinite. Write a finite number, or leave the field empty.")
    return numbers


def _standardization(values: np.ndarray) -> Encoding:
    known = values[~np.isnan(values)]
    varies = len(known) and known.min() < known.max()
    return {"center": float(known.mean()) if len(known) else 0.0, "scale": float(known.std()) if varies else 1.0}


def _key(category: str) -> str:
    """Equal for the ways in which files and YAML spell one value: ``1`` and ``1.0``, ``yes`` and ``True``."""
    text = unicodedata.normalize("NFKC", category)
    return BOOLEANS.get(text.lower()) or re.sub(r"^(-?\d+)[.,]00?$", r"\1", text)


def _by_frequency(table: Table, name: str, rows: np.ndarray, is_target: bool = False) -> list[str]:
    codes, values = factorize(table.text(name))
    counts = np.bincount(codes[rows], minlength=len(values))
    first: dict[str, int] = {}
    for code in sorted(np.flatnonzero(counts).tolist(), key=lambda code: (-counts[code], values[code])):
        first.setdefault(_key(values[code]), code)
    folded: dict[str, int] = {}
    if similar := [
        code for key, code in first.items() if folded.setdefault(key.casefold().rstrip(".") or key, code) != code
    ]:
        message = (
            f"{table.locate(name, np.isin(codes, similar))} has a value that differs from another only in case or a "
            "final period. Use one spelling, or list the categories in the model's columns."
        )
        if is_target:
            raise ValueError(message)
        rank_zero_warn(message)
    return [values[code] for key, code in first.items() if key]


def _category_numbers(table: Table, name: str, encoding: Encoding) -> np.ndarray:
    """Each row's position among the categories ``[R]``; -1 if it is not among them."""
    codes, values = factorize(table.text(name))
    known = {_key(category): number for number, category in enumerate(encoding["categories"])}
    return np.array([known.get(_key(value), -1) for value in values], dtype=np.int32)[codes]


def category_counts(table: Table, name: str, encoding: Encoding) -> np.ndarray:
    """The number of rows of each category."""
    return np.bincount(_category_numbers(table, name, encoding) + 1, minlength=len(encoding["categories"]) + 1)[1:]


def _scaled(table: Table, name: str, encoding: Encoding) -> np.ndarray:
    return np.asarray((_finite(table, name) - encoding["center"]) / encoding["scale"], dtype=np.float32)


def input_width(encoding: Encoding) -> int:
    """One feature per category, or a number and an indicator that it is missing."""
    return len(encoding["categories"]) if "categories" in encoding else 2


class EncodedTable(Dataset[tuple[Tensor, ...]]):
    """Samples ``(inputs [F], target)``, or ``(inputs,)`` without a target. One-hot vectors are made on demand.

    Args:
        table: the raw rows.
        inputs: the encoding of each input column.
        target: the name and encoding of the target column, if it is needed.

    Attributes:
        problems: of the columns that do not fit their encoding, for the report.
    """

    def __init__(self, table: Table, inputs: Mapping[str, Encoding], target: tuple[str, Encoding] | None) -> None:
        self.table, self.column_names, self.find, self.groups = table, table.column_names, table.find, table.groups
        self.problems: list[str] = []
        self.widths = [*map(input_width, inputs.values())]
        self.columns = [self._input(name, encoding) for name, encoding in inputs.items()]
        self.targets = None if target is None else self._target(*target)

    def _input(self, name: str, encoding: Encoding) -> np.ndarray:
        if "categories" not in encoding:
            values = _scaled(self.table, name, encoding)
            if 2 * (is_far := np.abs(values) > FAR).sum() > np.isfinite(values).sum():
                self._warn(name, is_far, "is far outside the declared or trained range. Check its unit.")
            return values
        numbers = _category_numbers(self.table, name, encoding)
        if (unknown := (numbers < 0) & ~matches(self.table.text(name), MISSING_NUMBER)).any():
            known = ", ".join(encoding["categories"][:5]) + ", ..." * (len(encoding["categories"]) > 5)
            self._warn(name, unknown, f"has an unknown category, which counts as missing. The model knows {known}.")
        return numbers

    def _warn(self, name: str, rows: np.ndarray, problem: str) -> None:
        rank_zero_warn(f"{self.table.locate(name, rows)} {problem}")
        if rows.mean() > 0.05:
            self.problems.append(f"In {rows.mean():.0%} of the rows, {name!r} {problem}")

    def _target(self, name: str, encoding: Encoding) -> np.ndarray:
        if "categories" not in encoding:
            values = _scaled(self.table, name, encoding)
            _require_target(self.table, name, np.isnan(values))
            return values
        classes = _category_numbers(self.table, name, encoding)
        _require_target(self.table, name, (classes < 0) & matches(self.table.text(name), MISSING_NUMBER))
        problem = "has a class that the model does not know. Correct it, or list all classes in the model's columns."
        self.table.reject(name, classes < 0, problem)
        return classes.astype(np.int64)

    def inputs(self, rows: list[int] | slice) -> Tensor:
        """The features of some rows, ``[R, F]``."""
        parts = []
        for column, width in zip(self.columns, self.widths):
            values = column[rows, None]
            if values.dtype.kind == "f":
                parts += [np.where(missing := np.isnan(values), 0, values), missing]
            else:
                parts.append(values == np.arange(width))
        return torch.from_numpy(np.concatenate(parts, axis=1, dtype=np.float32))

    def __len__(self) -> int:
        return len(self.table)

    def __getitem__(self, index: int) -> tuple[Tensor, ...]:
        return self.__getitems__([index])[0]

    def __getitems__(self, indices: list[int]) -> list[tuple[Tensor, ...]]:
        targets = [] if self.targets is None else [torch.from_numpy(self.targets[indices])]
        return [*zip(self.inputs(indices), *targets)]
