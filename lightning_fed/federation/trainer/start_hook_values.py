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
from torch import Tensor, nn
from torchmetrics import Metric

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed.federation.checkpoints.running_values import RunningValues
from lightning_fed.federation.checks.optimization_warnings import training_sets
from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.clients.callback_numbers import named_callbacks, stores_in
from lightning_fed.federation.clients.object_graph import BUFFERS, NOT_OWN, place_in
from lightning_fed.federation.clients.placement import host_mask
from lightning_fed.federation.clients.places import Place
from lightning_fed.federation.clients.plain_form import is_short_data, restored, to_plain
from lightning_fed.federation.clients.values import ABSENT, copied, equal, is_constant, is_container
from lightning_fed.federation.trainer.restarted_numbers import RestartedNumbers
from lightning_fed.module_state.shared_values import checksum_of, is_users

Key = tuple[str, Any]  # the path of an object, and an attribute
Values = dict[Key, Any]  # a plain value and its host mask; for a value that cannot be saved, its id
MODE, DATASET, DATA_MODULE = "training", "dataset", "datamodule"
MAX_STORES = 100  # objects and collections that are searched in one layer, callback or dataset
TRAINER_SETTINGS = {*inspect.signature(Trainer).parameters}


class StartHookValues:
    """Follows the hooks of one fit.

    Args:
        trainer: the user's.
        values: those of the resumed checkpoint; updated in place.
    """

    def __init__(self, trainer: Trainer, values: Values) -> None:
        self._trainer, self._values = trainer, values
        self._before = marks_of(trainer) if values else {}  # now, before the user's on_train_start
        self._replaced: list[tuple[Place, Any, Any]] = []
        self._restarted = RestartedNumbers([])

    def restore(self, on_train_start: Callable[[], None]) -> None:
        """After the user's ``on_train_start``, and before the strategy's, which may end the epoch."""
        saved = dict(self._values)
        self._values.clear()
        set_again = {key: value for key, value, is_changed in self._compare() if is_changed}  # perhaps by rank
        stores = stores_of(self._trainer) if saved else {}
        places = {key: place_in(stores[key[0]], key[1]) for key in saved if key[0] in stores and key not in set_again}
        if not self._trainer.fit_loop.restarted_mid_epoch or float in map(type, saved.values()):
            values = {key: saved[key][0] if type(saved[key]) is list else saved[key] for key in places}
            self._restarted = RestartedNumbers([(places[key], x) for key, x in values.items() if type(x) is float])
            return on_train_start()
        names = [place.name for key, place in places.items() if not self._restore(key, place, saved[key])]
        for key, value in set_again.items():  # on_train_start may only have given it its initial value
            if saved.get(key) and not equal(saved[key], encoded(value)):
                names.append(".".join(map(str, key)))
        if names:
            rank_zero_warn(
                "The fit resumes within an epoch, where Lightning does not repeat on_train_epoch_start. So what that "
                f"hook has set in {names[:5]} may be missing for the rest of the epoch. Also set it in on_train_start, "
                "to its value for current_epoch (for a dataset, in train_dataloader), or resume from an epoch's end."
            )
        on_train_start()

    def _restore(self, key: Key, place: Place, saved: Any) -> bool:
        old, value = place.stored, ABSENT
        with suppress(ValueError):  # the program no longer has the value's class
            value = restored(saved[0], {}, saved[1], self._trainer.strategy.root_device) if saved else ABSENT
        self._values[key] = id(old) if value is ABSENT else saved
        if value is ABSENT or equal(old, value):
            return value is not ABSENT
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
        self._restarted.before_hooks()
        self._before = marks_of(self._trainer)

    def after_hooks(self, start_epoch: Callable[[], None]) -> None:
        start_epoch()
        self._restarted.after_hooks(self._trainer.current_epoch)
        for key, value, is_changed in self._compare():
            if is_changed or key in self._values:
                self._values[key] = encoded(value)

    def _compare(self) -> Iterator[tuple[Key, Any, bool]]:
        """The values in the objects that existed before, and whether they have changed."""
        before, self._before = self._before, {}
        for name, store in stores_of(self._trainer).items() if before else ():
            owner, marks = before.get(name, (None, {}))
            for key, value in entries(store) if owner is store.owner else ():
                old, version = marks.get(key, (ABSENT, 0))
                is_same = (old is value or (is_constant(old) and equal(old, value))) and version == mark(value)[1]
                yield (name, key), value, not is_same


def current_values(running: RunningValues, bank: ClientBank, has_stopped: bool) -> Values:
    """For a checkpoint: those that are still as the hooks have left them, and common to all clients.

    After a whole epoch, only floats are saved, as they are. They serve :class:`RestartedNumbers`, and are not restored.
    """
    trainer = running.module.trainer
    stores, of_clients = stores_of(trainer), {place.id for place in bank.own.places.values()}
    current: Values = {}
    for (name, key), saved in running.of_start_hooks.items():
        if name in stores and (place := place_in(stores[name], key)).id not in of_clients:
            is_same = equal(saved, encoded(place.stored))
            is_filled_by_clients = (id(place.stored), None) in of_clients  # who need the collection to exist
            if is_same or is_filled_by_clients or (key == MODE and trainer.validating):
                is_saved = type(saved) is list and (running.may_publish or type(saved[0]) is bool)
                may_hold_samples = name.startswith((DATASET, DATA_MODULE)) and not is_setting(place)
                current[name, key] = saved if is_saved and not may_hold_samples else 0
    if running.epoch_is_over and not has_stopped:
        return {key: saved[0] for key, saved in current.items() if saved and type(saved[0]) is float}
    return current


def is_setting(place: Place) -> bool:
    """Whether it is a scalar, or a few such as an image size. A checkpoint must not hold training data."""
    values = place.stored if type(place.stored) is tuple else [place.stored]
    return not isinstance(place.owner, list) and len(values) <= 4 and all(map(is_constant, values))


def encoded(value: Any) -> Any:
    with suppress(TypeError, RuntimeError):  # such as an array of texts, or a sparse tensor
        if type(value) is not object and is_short_data(value if is_container(value) else [value]):
            return [to_plain(copied(value), {}), host_mask(value)]
    return id(value)


def stores_of(trainer: Any) -> dict[str, Place]:
    """By path, the attributes of each object that the hooks may write."""
    layers = trainer.lightning_module.named_modules(prefix="module")
    owners = [(name, layer) for name, layer in layers if not isinstance(layer, Metric)]
    owners += [(name, callback) for name, callback in named_callbacks(trainer) if is_users(type(callback).__module__)]
    owners += [(f"{DATASET} {number}", data) for number, data in zip(range(MAX_STORES), training_sets(trainer))]
    stores = {"trainer": Place("trainer", vars(trainer), "", trainer, None)}
    for name, owner in (*owners, (DATA_MODULE, trainer.datamodule)):
        with suppress(Exception):  # any object may be reached, such as a proxy that raises when it is inspected
            internal = {id(vars(owner)[key]) for key in vars(owner).keys() & NOT_OWN}
            stores |= {store.name: store for store in islice(stores_in(name, owner, internal), MAX_STORES)}
            if getattr(owner, "_modules", ()):
                stores[f"{name}._modules"] = Place(name, owner._modules, "", owner, None)
            if getattr(owner, "_non_persistent_buffers_set", ()):
                stores[f"{name}.{BUFFERS}"] = Place(f"{name}.{BUFFERS}", owner._buffers, "", owner, None, False, True)
    return stores


def entries(store: Place) -> Iterator[tuple[Any, Any]]:
    for key, value in dict.items(store.store) if isinstance(store.store, dict) else store.store.items():
        is_listed = key in TRAINER_SETTINGS if store.name == "trainer" else key == MODE or key not in NOT_OWN
        has_weights = isinstance(value, nn.Module) and next(value.parameters(), None) is not None
        if is_listed and type(key) in (str, int) and not (has_weights or place_in(store, key).is_in_state_dict):
            yield key, value


def mark(value: Any) -> tuple[Any, int]:
    """The value, and a number that changes with its entries."""
    if isinstance(value, np.ndarray):
        return value, checksum_of(value)
    return value, value._version if isinstance(value, Tensor) and not value.is_inference() else 0


def marks_of(trainer: Trainer) -> dict[str, tuple[Any, dict[Any, Any]]]:
    stores = stores_of(trainer).items()
    return {name: (store.owner, {key: mark(value) for key, value in entries(store)}) for name, store in stores}
