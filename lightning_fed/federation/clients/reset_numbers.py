"""Warns when an epoch hook resets a per-client number: it probably wanted a total."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils._pytree import tree_leaves

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.places import CONTENTS, Place
from lightning_fed.federation.clients.united_values import is_number

MOST_NAMES = 6  # in a warning


class ResetNumbers:
    """Collects the numbers that hooks reset, and names those of each place once."""

    def __init__(self) -> None:
        self._known: set[str] = set()
        self._paths: list[str] = []

    def note(
        self,
        place: Place,
        shown: Iterable[tuple[str, Any, Any]],
        of_clients: Mapping[str, Sequence[float]],
        after: Mapping[str, Any],
    ) -> None:
        """A hook has changed a place.

        Args:
            place: which is per client.
            shown: the path of each number that the hook saw, the number, and its value before the steps.
            of_clients: by path, the numbers of which it saw the mean.
            after: by path, the numbers that it has left.
        """
        for path, number, begin in () if place.name in self._known else shown:
            starts = (0, begin) if is_number(begin) else (0,)
            if len(of_clients.get(path, ())) > 1 and number not in starts and after.get(path, 0) in starts:
                self._known.add(place.name)
                self._paths.append(path)
            elif is_rounded(number, after.get(path)) and {*map(type, of_clients.get(path, ()))} == {int}:
                self._known.add(place.name)
                rank_zero_warn(
                    f"An epoch hook has replaced {expression(path)}, which showed the clients' mean {number:.6g}, by "
                    f"{after[path]}, so all clients continue from that instead of their own count. If the hook only "
                    "saves and restores it, keep it in an integer buffer."
                )

    def warn(self) -> None:
        """Name the numbers that were noted since the last call."""
        if not self._paths:
            return
        names, self._paths = ", ".join(map(expression, self._paths[:MOST_NAMES])), []
        rank_zero_warn(
            f"An epoch hook resets {names}. Each client counts in its own copy, so the hook saw the mean over clients "
            "and not their total. If it needs figures of all clients, use torchmetrics.SumMetric for a count or "
            "torchmetrics.MeanMetric for an average, as an attribute of the module. A ratio of two means is right."
        )


def is_rounded(before: Any, after: Any) -> bool:
    return type(before) is float and type(after) is int and after > 1 and abs(after - before) < 1


def warn_of_reset_counts(name: str, before: Any, after: Any) -> None:
    """Warn if a hook has zeroed or dropped an array of counts, such as a confusion matrix."""
    if has_counts(before) and not has_counts(after):
        rank_zero_warn(
            f"An epoch hook resets {name.removesuffix(CONTENTS)}. Each client counts in its own array, and the hook "
            "saw only the first client's. For figures of all clients, use a torchmetrics object such as "
            "ConfusionMatrix, as an attribute of the module."
        )


def has_counts(value: Any) -> bool:
    """Whether its arrays hold whole numbers that are not all zero."""
    arrays = [each for each in tree_leaves(value) if isinstance(each, (Tensor, np.ndarray)) and not is_number(each)]
    with suppress(TypeError, ValueError, RuntimeError), np.errstate(invalid="ignore"):  # such as text or sparse arrays
        return any((array > 0).any() for array in arrays) and not any((array % 1).any() for array in arrays)
    return False


def expression(path: str) -> str:
    """A path as the user writes it: ``counts['hits']`` for ``counts[].hits``."""
    return re.sub(re.escape(CONTENTS) + r"\.(.*)", subscript, path)


def subscript(key: re.Match[str]) -> str:
    return f"[{key[1]}]" if key[1].isdecimal() else f"[{key[1]!r}]"
