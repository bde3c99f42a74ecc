"""What ``on_train_epoch_start`` hooks set, such as a loss weight. Lightning skips them if it resumes within an epoch.

Attributes of the module, the user's callbacks, the training data and the Trainer are compared around these hooks.
Checkpoints hold those that are small and have not changed since. The others are state, which its owner saves.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

import numpy as np
from torch import Tensor
from torchmetrics import Metric

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed.federation.checks.optimization_warnings import training_sets
from lightning_fed.federation.clients.callback_numbers import named_callbacks, stores_in
from lightning_fed.federation.clients.object_graph import BUFFERS, NOT_OWN, place_in
from lightning_fed.federation.clients.placement import host_mask
from lightning_fed.federation.clients.places import Place
from lightning_fed.federation.clients.plain_form import is_short_data, restored, to_plain
from lightning_fed.federation.clients.values import ABSENT, copied, equal, is_constant, is_container
from lightning_fed.federation.federation import Federation
from lightning_fed.module_state.shared_values import checksum_of, is_users

Key = tuple[str, Any]  # the path of an object, and an attribute
Values = dict[Key, Any]  # a plain value and its host mask; for a value that cannot be saved, its id
MODE, DATASET = "training", "dataset"
MAX_STORES = 100  # objects and collections that are searched in one layer, callback or dataset
TRAINER_SETTINGS = {*inspect.signature(Trainer).parameters}


class StartHookValues:
    """Follows the hooks of one fit.

    Args:
        federation: of the fit.
        trainer: the user's.
        values: those of the resumed checkpoint; updated in place.
    """

    def __init__(self, federation: Federation, trainer: Trainer, values: Values) -> None:
        self._federation, self._trainer, self._values = federation, trainer, values
        self._before: dict[str, tuple[Any, dict[Any, Any]]] = {}
        self._replaced: list[tuple[Place, Any, Any]] = []

    def restore(self, on_train_start: Callable[[], None]) -> None:
        """After the user's ``on_train_start``, and before the strategy's, which may end the epoch."""
        saved, stores = dict(self._values), stores_of(self._trainer)
        self._values.clear()
        if self._trainer.fit_loop.restarted_mid_epoch:
            places = {key: place_in(stores[key[0]], key[1]) for key in saved if key[0] in stores}
            if lost := [place.name for key, place in places.items() if not self._restore(key, place, saved[key])]:
                rank_zero_warn(
                    f"The fit resumes within an epoch, where Lightning does not repeat on_train_epoch_start. So what "
                    f"that hook has set in {lost[:5]} may be missing for the rest of the epoch. Also set it when "
                    "training starts, or resume from the end of an epoch."
                )
        on_train_start()

    def _restore(self, key: Key, place: Place, saved: Any) -> bool:
        old = place.stored
        self._values[key] = id(old) if type(saved) is int else saved
        if type(saved) is int:
            return False
        value = restored(saved[0], {}, saved[1], self._trainer.strategy.root_device)
        if equal(old, value):
            return True
        place.put(value)
        if not (isinstance(value, (float, Tensor, np.ndarray)) or place.key == MODE):
            self._replaced.append((place, old, value))
        fetcher: Any = self._trainer.fit_loop._data_fetcher
        has_loaded = getattr(self._trainer.train_dataloader, "num_workers", 0) or getattr(fetcher, "batches", ())
        return not (has_loaded and key[0].startswith(DATASET))

    def before_hooks(self) -> None:
        """Restored flags are taken back: they may tell the hooks that something is set up which this fit lacks."""
        while self._replaced:
            place, old, value = self._replaced.pop()
            if place.stored is value:
                place.put(old)
        stores = stores_of(self._trainer)
        self._before = {
            name: (each.owner, {key: mark(value) for key, value in entries(each)}) for name, each in stores.items()
        }

    def after_hooks(self, start_epoch: Callable[[], None]) -> None:
        start_epoch()
        before, self._before = self._before, {}
        for name, store in stores_of(self._trainer).items() if before else ():
            owner, marks = before.get(name, (None, {}))
            for key, value in entries(store) if owner is store.owner else ():
                old, version = marks.get(key, (ABSENT, 0))
                is_same = (old is value or (is_constant(old) and equal(old, value))) and version == mark(value)[1]
                if not is_same or (name, key) in self._values:
                    self._values[name, key] = encoded(value, self._federation.is_private)


def current_values(values: Values, federation: Federation, trainer: Trainer) -> Values:
    """Those that are still as the hooks have left them, and common to all clients."""
    stores, of_clients = stores_of(trainer), {place.id for place in federation.bank.own.places.values()}
    current: Values = {}
    for (name, key), saved in values.items():
        if name in stores and (place := place_in(stores[name], key)).id not in of_clients:
            is_same = equal(saved, encoded(place.stored, federation.is_private))
            is_filled_by_clients = (id(place.stored), None) in of_clients  # who need the collection to exist
            if is_same or is_filled_by_clients or (key == MODE and trainer.validating):
                current[name, key] = 0 if type(saved) is int else saved
    return current


def encoded(value: Any, is_private: bool) -> Any:
    """With privacy, numbers may depend on the data, and the file may be published."""
    with suppress(TypeError, RuntimeError):  # such as an array of texts, or a sparse tensor
        is_small = type(value) is not object and is_short_data(value if is_container(value) else [value])
        if type(value) is bool or (is_small and not is_private):
            return [to_plain(copied(value), {}), host_mask(value)]
    return id(value)


def stores_of(trainer: Any) -> dict[str, Place]:
    """By path, the attributes of each object that the hooks may write."""
    layers = trainer.lightning_module.named_modules(prefix="module")
    owners = [(name, layer) for name, layer in layers if not isinstance(layer, Metric)]
    owners += [(name, callback) for name, callback in named_callbacks(trainer) if is_users(type(callback).__module__)]
    owners += [(f"{DATASET} {number}", data) for number, data in zip(range(MAX_STORES), training_sets(trainer))]
    stores = {"trainer": Place("trainer", vars(trainer), "", trainer, None)}
    for name, owner in (*owners, ("datamodule", trainer.datamodule)):
        with suppress(Exception):  # any object may be reached, such as a proxy that raises when it is inspected
            internal = {id(vars(owner)[key]) for key in vars(owner).keys() & NOT_OWN}
            stores |= {store.name: store for store in islice(stores_in(name, owner, internal), MAX_STORES)}
            if getattr(owner, "_non_persistent_buffers_set", ()):
                stores[f"{name}.{BUFFERS}"] = Place(f"{name}.{BUFFERS}", owner._buffers, "", owner, None, False, True)
    return stores


def entries(store: Place) -> Iterator[tuple[Any, Any]]:
    for key, value in dict.items(store.store) if isinstance(store.store, dict) else store.store.items():
        is_listed = key in TRAINER_SETTINGS if store.name == "trainer" else key == MODE or key not in NOT_OWN
        if is_listed and type(key) in (str, int) and not place_in(store, key).is_in_state_dict:
            yield key, value


def mark(value: Any) -> tuple[Any, int]:
    """The value, and a number that changes with its entries."""
    if isinstance(value, np.ndarray):
        return value, checksum_of(value)
    return value, value._version if isinstance(value, Tensor) and not value.is_inference() else 0
