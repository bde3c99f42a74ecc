"""A pass over a map-style DataLoader whose workers can end, and later continue with the same minibatches."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, get_worker_info

from lightning_fed._lightning import isolate_rng
from lightning_fed.federation.plan.data_generators import DataGenerators
from lightning_fed.federation.plan.loader import iterates_like_torch
from lightning_fed.federation.plan.sources.loaders import is_map_style, replaced


def can_pause(loader: Any) -> bool:
    """Whether :class:`PausablePass` supports a loader."""
    is_plain = is_map_style(loader) and iterates_like_torch(loader) and getattr(loader, "in_order", True)
    return bool(is_plain and loader.num_workers and loader.batch_sampler is not None)


class RandomState:
    """The state of the global generators. It holds no tensor, which would keep a worker's file descriptor open."""

    def __init__(self) -> None:
        self._torch, self._python, self._numpy = torch.get_rng_state().numpy(), random.getstate(), np.random.get_state()

    def restore(self) -> None:
        torch.set_rng_state(torch.from_numpy(self._torch))
        random.setstate(self._python)
        np.random.set_state(self._numpy)


class PausablePass(Iterator[Any]):
    """Yields what ``iter(loader)`` does.

    Workers take turns, and send the state of their global random generators with each minibatch. New workers continue
    after the last complete turn. If the dataset has generators of its own, they repeat the pass up to there instead.
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._indices = RecordedIndices(loader)
        collate = CollateWithState(loader.collate_fn)
        self._loader = replaced(loader, batch_sampler=self._indices, collate_fn=collate, persistent_workers=False)
        self._iterator: Iterator[Any] | None = iter(self._loader)
        self._states: list[RandomState | None] = []  # of the workers after the last complete turn
        self._newer: list[RandomState | None] = []  # of each minibatch since

    def pause(self) -> None:
        """End the workers."""
        self._iterator = None

    def __next__(self) -> Any:
        if self._iterator is None:
            with isolate_rng(include_cuda=False):
                self._iterator = islice(self._continued_loader(), len(self._newer), None)
        batch, state = next(self._iterator)
        self._newer.append(state)
        if len(self._newer) == self._loader.num_workers and all(self._newer):
            self._states, self._newer = self._newer, []
            for _ in self._states:
                self._indices.drawn.popleft()
        return batch

    def _continued_loader(self) -> DataLoader[Any]:
        generator = torch.Generator()
        generator.set_state(self._indices.generator_state)
        start = partial(restore_worker, self._loader.worker_init_fn, self._states)
        return replaced(self._loader, generator=generator, worker_init_fn=start)


class RecordedIndices:
    """One pass of a loader's batch sampler; a later iterator first repeats the batches in ``drawn``.

    Attributes:
        generator_state: from which the loader has drawn its workers' seed, right after its first ``iter`` call.
    """

    def __init__(self, loader: Any) -> None:
        self._sampler, self._generator = loader.batch_sampler, loader.generator or torch.default_generator
        self._rest: Iterator[Any] = iter(())
        self._has_begun = False
        self.drawn: deque[Any] = deque()
        self.generator_state = torch.empty(0)

    def __iter__(self) -> Iterator[Any]:
        if not self._has_begun:
            self._rest = iter(self._sampler)
        if not len(self.generator_state):
            self.generator_state = self._generator.get_state()
        return self._batches()

    def _batches(self) -> Iterator[Any]:
        self._has_begun = True
        yield from list(self.drawn)
        for batch in self._rest:
            self.drawn.append(batch)
            yield batch


class CollateWithState:
    """Adds the worker's random state to a minibatch; None if the global generators are not all of it."""

    def __init__(self, collate: Callable[[Any], Any]) -> None:
        self._collate = collate
        self._has_generators: bool | None = None

    def __call__(self, samples: Any) -> tuple[Any, RandomState | None]:
        batch, worker = self._collate(samples), get_worker_info()
        if self._has_generators is None:
            self._has_generators = bool(DataGenerators(worker and worker.dataset, self._collate).search())
        return batch, None if self._has_generators else RandomState()


def restore_worker(initialize: Callable[[int], None] | None, states: list[RandomState | None], worker: int) -> None:
    """Run the user's ``worker_init_fn``, and continue with the random state of the worker's predecessor."""
    if initialize is not None:
        initialize(worker)
    if states and (state := states[worker]) is not None:
        state.restore()
