"""Finds the client that an id of evaluation data or of a setting stands for."""

from __future__ import annotations

import re
from collections.abc import Sequence

from lightning_fed.files.client_ids import as_id

SPLIT_NAMES = re.compile(r"train(ing)?|e?val(id(ation)?)?|test|dev|[\W_]")


def find_clients(ids: Sequence[str], known: Sequence[str]) -> list[int | None]:
    """The position of each id among the known ones, or None; ``3`` and ``3.0`` are the same id."""
    by_text = {text: client for client, text in enumerate(known)}
    taken = {*ids}
    by_value = {as_id(text): client for text, client in by_text.items() if text not in taken}
    return [by_text[text] if text in by_text else by_value.pop(as_id(text), None) for text in ids]


def match_clients(ids: Sequence[str], training_ids: Sequence[str] | None, num_clients: int) -> list[int | None] | None:
    """The client of each id of evaluation data, None for a held-out one; None as a whole if ids cannot be compared."""
    in_order: list[int | None] | None = [*range(num_clients)] if len(ids) == num_clients else None
    if training_ids is None:
        return in_order or (find_clients(ids, [*map(str, range(num_clients))]) if are_numbers(ids) else None)
    clients = find_clients(ids, training_ids)
    if any(client is not None for client in clients):
        return clients
    if in_order and (are_numbers(ids) != are_numbers(training_ids) or [*ids] == [*map(str, in_order)]):
        return in_order  # one side only numbers its clients
    # File names such as a_train.csv and a_val.csv.
    stems, known = ([SPLIT_NAMES.sub("", text.casefold()) for text in each] for each in (ids, training_ids))
    is_unique = len({*stems}) == len(stems) and len({*known}) == len(known)
    return find_clients(stems, known) if is_unique and not are_numbers(ids) else clients


def are_off_by_one(ids: Sequence[str], training_ids: Sequence[str]) -> bool:
    """Whether one side counts its clients from 0 and the other from 1, also as in ``site0`` and ``site1``."""

    def numbers(names: Sequence[str]) -> list[int]:
        return [int(digits) for name in names for digits in re.findall(r"\d+", str(as_id(name)))[:1]]

    return sorted([numbers(ids), numbers(training_ids)]) == [[*range(len(ids))], [*range(1, len(ids) + 1)]]


def are_numbers(ids: Sequence[str]) -> bool:
    return not any(isinstance(as_id(text), str) for text in ids)


def listed(ids: Sequence[str]) -> str:
    """A few ids, for a message."""
    return ", ".join(map(repr, ids[:5])) + (f" and {len(ids) - 5} more" if len(ids) > 5 else "")
