"""Seeds the random generators that datasets, transforms and data modules keep in attributes, for each minibatch."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from itertools import islice
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch

from lightning_fed._lightning import LightningModule, Trainer
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.module_state.generators import GENERATORS, GLOBAL, position_of, set_position
from lightning_fed.module_state.objects import closure_of

# A LightningModule's generators are client state, and the global ones are seeded anyway.
NOT_SEARCHED = (type, ModuleType, torch.Tensor, LightningModule, Trainer, random.SystemRandom)
SCALARS = {int, float, bool, str, bytes, type(None)}
MAX_DEPTH = 10
MAX_ENTRIES = 64  # a longer container is taken for data if these hold no generator


class DataGenerators:
    """The generators that can be reached from some objects.

    Args:
        owners: where to search.
        skip: classes whose instances are not searched.
    """

    def __init__(self, *owners: Any, skip: tuple[type, ...] = ()) -> None:
        self._owners, self._skip = owners, skip
        self._found: list[Any] = []
        self._searches = 0
        self._period: int | None = None

    def __getstate__(self) -> dict[str, Any]:
        """A spawned worker searches again: a function's closure is not pickled, but made anew."""
        return vars(self) | {"_found": [], "_searches": 0}

    def current(self, period: int) -> list[Any]:
        """The generators in a round or pass.

        The first minibatch may create them, so the second one searches again. After that, only objects that had some
        are searched again in each period, since hooks may replace them.
        """
        if self._searches < 2 or (self._found and period != self._period):
            self._found, self._searches, self._period = self.search(), self._searches + 1, period
        return self._found

    def search(self, children: Mapping[int, Sequence[Any]] | None = None) -> list[Any]:
        """Find them in a fixed order; ``children`` limits the search inside some objects, given by id."""
        seen, skip = {*map(id, GLOBAL)}, NOT_SEARCHED + self._skip

        def within(values: Iterable[Any], depth: int) -> list[Any]:
            found: list[Any] = []
            for position, value in enumerate(values):
                if position == MAX_ENTRIES and not found and not isinstance(values, Attributes):
                    break
                if type(value) in SCALARS or id(value) in seen or isinstance(value, skip):
                    continue
                seen.add(id(value))
                if isinstance(value, GENERATORS):
                    found.append(value)
                elif depth:
                    found += within((children or {}).get(id(value)) or searched_in(value), depth - 1)
            return found

        return within(self._owners, MAX_DEPTH)


class Attributes(list[Any]):
    """An object's attribute values, which are searched however many they are."""


def searched_in(value: Any) -> Iterable[Any]:
    """The order decides the seeds. Unlike ``children_of``, this leaves out slots and copies no list of samples."""
    if isinstance(value, (list, tuple)):
        return value
    if isinstance(value, dict):
        return dict.values(value)
    if isinstance(value, partial):
        return value.func, value.args, value.keywords
    if isinstance(value, MethodType):
        return [value.__self__]
    if isinstance(value, FunctionType):
        return [inner for _, inner in closure_of(value)]
    return Attributes(getattr(value, "__dict__", {}).values())


def seeded(generators: Sequence[Any], seed: int) -> AbstractContextManager[Any]:
    """Seed generators until the result is closed. They then get their earlier state back, for their other users."""
    if not generators:
        return nullcontext()
    undo = ExitStack()
    for number, generator in enumerate(generators):
        own = derive_seed(Stream.OWN_GENERATOR, seed, number)
        undo.callback(set_position, generator, position_of(generator))
        if isinstance(generator, torch.Generator):
            generator.manual_seed(own)
        elif isinstance(generator, random.Random):
            generator.seed(own)
        else:
            kind = np.random.RandomState if isinstance(generator, np.random.RandomState) else np.random.Generator
            set_position(generator, position_of(kind(type(generator._bit_generator)(own))))
    return undo


def read_aside(
    start: Callable[[], Iterator[Any]], augmenting: list[Any], others: list[Any], seed: int
) -> Iterator[Any]:
    """A pass that leaves generators as they are: it seeds the ``augmenting`` ones, and continues the others."""
    generators, iterator = [*augmenting, *others], None
    with seeded(augmenting, seed):
        own = [*map(position_of, generators)]
    while True:
        with ExitStack() as undo:
            for generator, position in zip(generators, own):
                undo.callback(set_position, generator, position_of(generator))
                set_position(generator, position)
            iterator = start() if iterator is None else iterator
            taken, own = [*islice(iterator, 1)], [*map(position_of, generators)]
        if not taken:
            return
        yield from taken
