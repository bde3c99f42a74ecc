"""Notices a list that the clients have filled alike and then left alone: it may be a cache, and no results."""

from typing import Any

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.callback_numbers import OUTSIDE
from lightning_fed.federation.clients.places import CONTENTS
from lightning_fed.federation.clients.results import Results
from lightning_fed.federation.clients.values import equal


def warn_of_copies(results: Results, name: str, values: list[Any]) -> None:
    """``values`` are the clients' in the place of that name."""
    if name.startswith(OUTSIDE) or f"{name}." in results._cleared or not any(results._settled.values()):
        return
    held = [{path: each for path, each, _ in results._collections_in(name, value)} for value in values]
    for path in {path for each in held for path in each if results._settled.get(path) and path in results}:
        first, *others = [each[path] for each in held if each.get(path)] or [set()]
        is_repeated = not isinstance(first, set) and len(results._gathered[path]) > len(first)
        if is_repeated and others and all(equal(first, each) for each in others):
            results._settled[path] = False
            rank_zero_warn(
                f"Training steps have added the same entries to {path.replace(CONTENTS, '')!r} for every client. "
                "Outside these steps it shows all clients' copies. If it is a cache, fill it in setup, or assign "
                "the finished list as an attribute."
            )
