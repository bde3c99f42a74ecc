"""The small values in the user's objects that all clients share, as numbers that a checkpoint can hold."""

from __future__ import annotations

from typing import Any
from zlib import crc32

from lightning_fed._lightning import Trainer
from lightning_fed.federation.clients.object_graph import place_in
from lightning_fed.federation.clients.values import is_constant
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.trainer.start_hook_values import MODE, entries, stores_of
from lightning_fed.step_watchers.hook_results import is_small_array


def settings_of(fit: Fit, trainer: Trainer) -> dict[str, float]:
    """By path, those of the module, the user's callbacks and the data, and of their plain objects."""
    of_clients, found = {place.id for place in fit.federation.bank.own.places.values()}, dict[str, float]()
    for path, store in stores_of(trainer).items():
        if path == "trainer" or isinstance(store.owner, list) or (id(store.owner), None) in of_clients:
            continue
        for key, value in entries(store):
            number = number_of(value)
            is_public = not str(key).startswith("_") or (path.startswith("module") and is_number(value))
            if number is not None and is_public and key != MODE and place_in(store, key).id not in of_clients:
                found[f"{path}.{key}".removeprefix("module.")] = number
    return found


def is_number(value: Any) -> bool:
    return type(value) is int or isinstance(value, float) or (is_small_array(value) and not value.dim())


def number_of(value: Any) -> float | None:
    """A number itself; the checksum of a text, None, or a few values such as an image size."""
    if isinstance(value, int):
        return int(value)
    if is_number(value):
        return float(value.item() if hasattr(value, "item") else value)
    values = value if type(value) in (tuple, list) and 0 < len(value) <= 4 else [value]
    return crc32(repr(value).encode()) if all(map(is_constant, values)) else None
