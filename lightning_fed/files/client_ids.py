"""The order of client ids, which partitions, graphs and tables share."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.files.numbers import parse_number


def id_order(value: Any) -> tuple[Any, ...]:
    """A sort key: numbers by value, then names regardless of case, with ``site2`` before ``site10``."""
    text = value.decode(errors="replace") if isinstance(value, bytes) else str(value)
    if (number := as_id(text)) != text:
        return 0, number, text
    parts = re.split(r"(\d+)", unicodedata.normalize("NFKC", text).casefold())
    return 1, [int(part) if place % 2 else part for place, part in enumerate(parts)], text


def as_id(field: str) -> int | float | str:
    """The id in a field: a number if it is one, so that ``3`` and ``3.0`` are the same, and otherwise a name."""
    if field.isdecimal():
        return int(field)
    number = parse_number(field) if re.fullmatch(r"[+-]?[\d.]+([eE][+-]\d+)?", field) else None
    return field if number is None else int(number) if number.is_integer() else number


def client_numbers(ids: Iterable[Any]) -> dict[Any, int]:
    """The client of each id: its position among the sorted ids."""
    return {value: client for client, value in enumerate(sorted({*ids}, key=id_order))}


def compare_ids(where: str, clients: Mapping[Any, int], data_ids: Sequence[str]) -> None:
    """Check that a file which uses the ids of the data's clients means the same clients by them.

    Args:
        where: the file, for messages.
        clients: the client for which each id of the file stands.
        data_ids: the id of each client in the training data; empty if they have none.

    Raises:
        ValueError: if an id stands for another client. Numbers from 0 could be meant as such, and only warn.
    """
    known = {as_id(text): client for client, text in enumerate(data_ids)}
    wrong = sorted((value for value, client in clients.items() if known.get(value) != client), key=id_order)
    if not wrong or known.keys().isdisjoint(clients):
        return
    first = next((value for value in wrong if value not in known), wrong[0])
    problem = f"In {where}, {first!r} stands for client {clients[first]}, whose id in the data is "
    problem += f"{data_ids[clients[first]]!r}."
    if any(value != client for value, client in clients.items()):
        fix = "Correct the id" if first not in known else "Remove order='size'"
        raise ValueError(f"{problem} {fix}, or use the numbers 0 to {len(data_ids) - 1} in the file.")
    if first in known and len(clients) < len(data_ids):
        rank_zero_warn(f"{problem} A file that omits clients is read by their numbers from 0; to use ids, name all.")


class NaturalShards(list[np.ndarray]):
    """The sample indices of clients that have one id each.

    Attributes:
        ids: of each client.
        size_order: the clients from the largest down, which is how earlier checkpoints number them.
    """

    def __init__(self, shards: Iterable[np.ndarray], ids: list[Any], size_order: list[int]) -> None:
        super().__init__(shards)
        self.ids = ids
        self.size_order = size_order

    @property
    def is_in_size_order(self) -> bool:
        return self.size_order == sorted(self.size_order)
