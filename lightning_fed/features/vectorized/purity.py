"""A vectorized step may change persistent buffers and metrics, and call ``self.log``. Any other effect is undone."""

from __future__ import annotations

import ctypes
import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NoReturn

import numpy as np
import torch

from lightning_fed._lightning.patches import Patches
from lightning_fed.checks import first_line
from lightning_fed.features.vectorized.pure_functions import PureFunctions
from lightning_fed.federation.clients.callback_numbers import PREFIX
from lightning_fed.federation.clients.object_graph import NOT_OWN, ObjectGraph
from lightning_fed.federation.clients.places import COLLECTIONS, CONTENTS
from lightning_fed.federation.clients.values import equal, is_stable_key
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.federation.steps.vectorizable import CannotVectorize
from lightning_fed.module_state.interception import forbid_lasting_hooks, forbid_output
from lightning_fed.module_state.outside_state import LARGE, OutsideState, Watch, watch_of_entries, watch_of_names
from lightning_fed.module_state.tensor_subclasses import is_variable

MT19937_BYTES = 4 * 625  # 624 words and a position


class Unreadable:
    """Replaces state that differs between the clients of a group, or that each of them would write."""

    def _reject(self, *args: Any) -> NoReturn:
        raise CannotVectorize(
            "uses a logger, the state of a metric, optimizer or parameter, a per-client number, or a collection in "
            "which it can look up parameters by identity"
        )

    __bool__ = __len__ = __eq__ = __getitem__ = __str__ = _reject
    __hash__ = object.__hash__  # a metric hashes its states


class Purity:
    """Knows the state that a step can reach."""

    def __init__(self, local: LocalStep) -> None:
        self._local, self._own = local, local.bank.own
        self._found: tuple[ObjectGraph, int, OutsideState] | None = None
        self._holders: list[tuple[Any, str]] = []  # the attributes with collections of parameters

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_found": None, "_holders": []}  # it refers to the user's globals

    @property
    def outside(self) -> OutsideState:
        """As last found by :meth:`begin_step`. It also has the module's own metrics, tensors, arrays and generators."""
        assert self._found is not None
        return self._found[2]

    def begin_step(self) -> None:
        """Take the module as the baseline. Hooks may replace objects, so each epoch searches for them again.

        Raises:
            CannotVectorize: if clients have values of their own that one call of the step cannot be given.
        """
        module, own = self._local.module, self._own
        self._local.bank.put_away()
        if names := [name for name, place in own.places.items() if place.key is None or not name.startswith(PREFIX)]:
            raise CannotVectorize(f"each client has its own `{names[0].removesuffix(CONTENTS)}`")
        own.begin_group()
        graph, trainer = own.detector.graph, module.trainer
        if self._found is None or self._found[:2] != (graph, trainer.current_epoch):
            known = {*(id(place.store) for place in graph.stores), *(id(leaf) for _, leaf in graph.leaves)}
            others = [*trainer.callbacks, trainer.datamodule]  # type: ignore[attr-defined]
            outside = OutsideState(module, others, known)
            outside.include(graph.nodes.values(), [(place.name, leaf) for place, leaf in graph.leaves])
            tensors = [*module.named_buffers(), *((place.name, leaf) for place, leaf in graph.leaves)]
            for name in (name for name, tensor in tensors if is_variable(tensor)):
                raise CannotVectorize(f"`{name.removesuffix(CONTENTS)}` would accumulate the gradients of all clients")
            self._check_lookups([*graph.nodes.values(), *outside.seen.values()])
            self._found = graph, trainer.current_epoch, outside
        if self.outside.iterators:
            raise CannotVectorize(f"the step can advance the iterator `{self.outside.iterators[0]}`")

    def _check_lookups(self, values: list[Any]) -> None:
        """Under vmap the step sees other objects than the parameters, so it would not find them in a collection.

        One in an attribute or an optimizer is hidden from the step. Any other prevents vectorizing.
        """
        ids = {*map(id, self._local.bank.parameters)}
        sized = (each for each in values if isinstance(each, (*COLLECTIONS, frozenset, tuple)) and len(each) <= LARGE)
        found = {id(each): each for each in sized if any((x if type(x) is int else id(x)) in ids for x in each)}
        stores = [place.store for place in self._own.detector.graph.stores if place.key is not None]
        self._holders = [(store, key) for store in stores for key in store.keys() - NOT_OWN if id(store[key]) in found]
        hidden = {*(id(store[key]) for store, key in self._holders), *(id(group["params"]) for group in self._groups())}
        for value in (each for number, each in found.items() if number not in hidden):
            raise CannotVectorize(f"the step can look up parameters by identity in a {type(value).__name__}")

    def shared_tensors(self) -> list[Any]:
        """The tensors that clients share, among other values."""
        return [*self.outside.tensors.values(), *(value for group in self._groups() for value in group.values())]

    def _groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self._local.bank.training.optimizers for group in optimizer.param_groups]

    @contextmanager
    def enforced(self, functions: PureFunctions) -> Iterator[None]:
        """Raises CannotVectorize, with nothing changed, if the code inside fails or has an effect."""
        trainer, failure = self._local.module.trainer, None
        self._own.begin_group()
        watches, positions = [*self.outside.watches, *self._settings()], generator_positions()
        before = [watch.read() for watch in watches]
        try:
            with Patches() as patches:
                forbid_output(patches, self.outside.files.values(), functions.refuse)
                forbid_lasting_hooks(patches, functions.refuse)
                for owner in (torch, torch.random):  # `fork_rng` calls it too
                    patches.set(owner, "set_rng_state", lambda *_: functions.refuse("rewinds torch's generator"))
                if trainer.loggers:
                    patches.set(trainer, "_loggers", Unreadable())
                for optimizer in self._local.bank.training.optimizers:
                    patches.set(optimizer, "state", Unreadable())
                for store, key in (*self._holders, *((group, "params") for group in self._groups())):
                    if key in store:
                        patches.callback(store.update, {key: store[key]})
                        store[key] = Unreadable()
                for place in self._own.places.values():
                    patches.callback(place.put, place.get())
                    place.put(Unreadable())
                with functions:
                    yield
        except Exception as error:
            failure = str(error) if isinstance(error, CannotVectorize) else f"fails under vmap: {first_line(error)}"
        changed = [*self._module_changes(), *(watch.name for watch, old in zip(watches, before) if watch.undo(old))]
        drawn = [name for name, position in generator_positions().items() if position != positions[name]]
        failure = functions.failure or failure or (changed and f"changes `{changed[0]}`") or None
        if failure or drawn:
            self._own.detector.graph.baseline.restore()
            raise CannotVectorize(f"{type(self._local.module).__name__}.training_step {failure or drawn[0]}")

    def _module_changes(self) -> Iterator[str]:
        if not (graph := self._own.detector.graph).baseline.is_unchanged():
            yield from ["a submodule"] * graph.has_other_submodules()
            for place, old in graph.changes():
                if not (is_stable_key(place.stored) and equal(old, place.stored)):
                    yield place.name.removesuffix(CONTENTS)

    def _settings(self) -> Iterator[Watch]:
        trainer, optimizers = self._local.module.trainer, self._local.bank.training.optimizers
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        wrappers, rules = trainer.strategy._lightning_optimizers, self._local.federation.rules
        for owner in (trainer, trainer.strategy, *optimizers, *wrappers, *schedulers, *rules):
            yield watch_of_names(type(owner).__name__, vars(owner))
        for group in self._groups():
            yield watch_of_names("param_groups", group)
        yield watch_of_entries("trainer.callbacks", vars(trainer)["callbacks"])


def generator_positions() -> dict[str, Any]:
    """For each use of a global generator that cannot be made per client, a mark that changes with it."""
    bits: Any = np.random.get_bit_generator()  # type: ignore[attr-defined, unused-ignore]
    is_default = type(bits) is np.random.MT19937  # whose `state` takes as long to read as a small layer to run
    numpy_state = ctypes.string_at(bits.ctypes.state_address, MT19937_BYTES) if is_default else repr(bits.state)
    return {
        "draws from Python's `random`": random.getstate(),
        "draws from `numpy.random`": numpy_state,
        "seeds torch's generator": torch.initial_seed(),
    }
