"""A loader as an endless, reproducible and resumable sequence of minibatches."""

from __future__ import annotations

import copy
import random
import warnings
from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.data import DataLoader

from lightning_fed.data.client_loaders import minibatches
from lightning_fed.federation.plan.data_generators import seeded
from lightning_fed.federation.plan.randomness import Stream, derive_seed, seed_generators
from lightning_fed.federation.plan.sources.loaders import (
    CPU,
    batch_size_of,
    end_persistent_workers,
    independent,
    is_map_style,
    length_of,
    members_of,
    set_epoch,
    warn_of_new_workers,
)
from lightning_fed.federation.plan.sources.pausable_pass import PausablePass, can_pause
from lightning_fed.federation.plan.sources.state import (
    augmenting_generators,
    digest,
    has_opaque_state,
    is_hugging_face_stream,
    saved_state,
    state_owner,
)
from lightning_fed.module_state.tensor_subclasses import clone

END: Any = object()  # of a pass
OBJECT_BYTES = 1 << 16  # assumed for an object of unknown size
MAX_REPLAYED = 256  # minibatches that a stream may read again so that its workers can end between turns


class Source:
    """Reads pass after pass of a loader, with the global random generators seeded by the key and the pass.

    Args:
        loader: any iterable of minibatches.
        name: for messages, such as ``"the loader of client 3"``.
        key: the seed of the federation and the number of the source.
        pauses: whether :meth:`pause` ends the loader's workers.

    Attributes:
        number: of the current pass.
        index: minibatches taken from the current pass.
        expected: minibatches per pass that the rounds were planned for; a different count causes a warning.
        shared_generators: those of the loader or its sampler that other clients' loaders have too. They are seeded.
    """

    def __init__(self, loader: Any, name: str, key: tuple[int, int], *, pauses: bool = False) -> None:
        self._has_workers = any(getattr(member, "num_workers", 0) for member in members_of(loader))
        self._pauses = pauses and self._has_workers
        self._running: Iterator[Any] | None = None  # the loader's own iterator, until its pass ends
        self.loader, self.name, self.key = loader, name, key
        self.number = self.index = 0
        self.expected: int | None = None
        self._iterator: Iterator[Any] | None = None
        self._length: int | None = None  # that the loader declared for this pass
        self._ahead: deque[Any] = deque()
        self._reads: dict[int, int] = {}  # calls of `next` in each pass
        self._digests: dict[int, str] = {}  # of a few minibatches of this pass, by index
        self._seeds = [0, 0, 0]
        self._saved: dict[str, Any] | None = None  # a position that the loader has yet to be brought to
        self._initial = digest(members_of(loader))
        self._has_memory = has_opaque_state(loader)
        self._dataset = getattr(loader, "dataset", loader)
        self._generators = augmenting_generators(loader)
        self.shared_generators: list[Any] = []
        self._epoch: int | None = None  # that the user had set on the dataset when this pass began

    def read(self, count: int = 1) -> list[Any]:
        """The next ``count`` minibatches; fewer at the end of a pass, but at least one.

        Raises:
            ValueError: if a new pass is empty.
        """
        self._seek()
        batches = self._take(count)
        if not batches:
            if self.expected not in (None, self.index):
                warnings.warn(
                    f"A pass over {self.name} had {self.index} minibatches, but rounds are planned for "
                    f"{self.expected}, so passes and rounds no longer align. Set local_steps, or "
                    "reload_dataloaders_every_n_epochs=1 to count again in each epoch.",
                    stacklevel=2,
                )
                self.expected = None
            self.restart()
            batches = self._take(count)
        if not batches:
            raise ValueError(
                f"Pass {self.number + 1} over {self.name} is empty. Use an IterableDataset whose __iter__ starts "
                "again, or end the fit earlier with max_steps."
            )
        return batches

    def restart(self) -> None:
        """Skip the rest of the current pass."""
        if self._saved is not None and self._saved["has_memory"]:
            self._seek()
        self.close()
        self._saved, self._digests = None, {}
        self.number, self.index = self.number + 1, 0
        if is_hugging_face_stream(self._dataset):  # older releases start every pass from a loaded state
            self._dataset._starting_state_dict = None

    def copy_of_loader(self) -> Any:
        """A copy in the state that the passes so far have left, also after resuming."""
        if self._saved is not None and self._saved["has_memory"]:
            self._seek()
        set_epoch(loader := independent(self.loader), self.number)
        return loader

    def next_pass(self) -> Source:
        """A source over a copy of the loader, which begins with the next pass."""
        source = Source(self.copy_of_loader(), self.name, self.key)
        source.number = self.number + bool(self.index)
        return source

    def close(self) -> None:
        """Drop the iterator, which ends its workers."""
        self._iterator = self._running = None
        self._ahead.clear()

    def pause(self) -> None:
        """End the workers until the next read, if the same minibatches follow."""
        if isinstance(self._running, PausablePass):
            self._running.pause()
        elif self._pauses and not self.has_memory:
            if self._running is not None and self.index == self.expected and not self._ahead:
                self._ahead.append(self._fetch())  # the end of the pass
            if self._running is None:
                end_persistent_workers(self.loader)
            elif self.index <= MAX_REPLAYED:
                self.load_state_dict(self.state_dict(self.number, self.index, may_ask_loader=False))

    def first_digest(self) -> str | None:
        """The digest of the first minibatch of this pass, which stays unread; None if the pass is empty."""
        if self._iterator is None:
            self._ahead.append(self._fetch())
        return self._digests.get(0)

    def count(self, limit: int, budget: int) -> list[int]:
        """The sizes of the first ``limit`` minibatches of this pass, which are kept if they fit in ``budget`` bytes."""
        sizes: list[int] = []
        kept: list[Any] = []
        while len(sizes) < limit and (batch := self._next()) is not END:
            sizes.append(batch_size_of(batch))
            if budget >= 0:
                budget -= sum(map(bytes_of, tree_leaves(batch)))
                kept.append(detached_copy(batch, self._has_workers))
        if budget >= 0 and (len(sizes) < limit or self.has_memory):
            self._ahead.extend(kept)
        elif isinstance(self.loader, Iterator) and len(sizes) < limit:
            raise ValueError(
                f"Counting used up {self.name}, which is too large to keep and can be read only once. Use a "
                "DataLoader over an IterableDataset, or set local_steps."
            )
        else:
            self.restart()
        return sizes

    @property
    def has_memory(self) -> bool:
        """Whether a pass may depend on earlier ones, as with a sampler that has a generator of its own."""
        self._has_memory = self._has_memory or digest(members_of(self.loader)) != self._initial
        return self._has_memory

    def _take(self, count: int) -> list[Any]:
        batches: list[Any] = []
        while len(batches) < count and (batch := self._next()) is not END:
            batches.append(batch)
        self.index += len(batches)
        return batches

    def _next(self) -> Any:
        return self._ahead.popleft() if self._ahead else self._fetch()

    def _open(self, start: int = 0) -> Iterator[Any]:
        set_epoch(self.loader, self.number)
        for member in members_of(self.loader):
            if is_map_style(member) and member.persistent_workers and type(member).__iter__ is DataLoader.__iter__:
                member._iterator = None  # only new workers are seeded
                warn_of_new_workers()
        epoch = getattr(self._dataset, "epoch", None)
        self._epoch = epoch if isinstance(epoch, int) and hasattr(self._dataset, "set_epoch") else None
        self._reads[self.number], self._length = start, length_of(self.loader)
        seed_generators(derive_seed(Stream.SHUFFLE, *self.key, self.number), CPU)
        is_pausable = self._pauses and can_pause(self.loader) and state_owner(self.loader) is None
        self._running = PausablePass(self.loader) if is_pausable else minibatches(self.loader)
        # Like Lightning, stop at the declared length.
        return islice(self._running, None if self._length is None else max(0, self._length - start))

    def _fetch(self) -> Any:
        generators = self._generators.current(self.number)
        if not (generators or self.shared_generators):
            return self._fetch_next()
        key, index = (*self.key, self.number), 0 if self._iterator is None else self._reads[self.number]
        of_user = [each.initial_seed() % 2**63 for each in self.shared_generators if isinstance(each, torch.Generator)]
        with (
            seeded(self.shared_generators, derive_seed(Stream.SHUFFLE, *key, index, *of_user)),
            # Workers copy the generators when they start, also after a pause.
            seeded(generators, derive_seed(Stream.DATA, *key, 0 if isinstance(self._running, PausablePass) else index)),
        ):
            return self._fetch_next()

    def _fetch_next(self) -> Any:
        if self._iterator is None:
            self._iterator = self._open()
        else:
            torch.default_generator.manual_seed(self._seeds[0])
            random.seed(self._seeds[1])
            np.random.seed(self._seeds[2])
        index = self._reads[self.number]
        batch = next(self._iterator, END)
        self._reads[self.number] += 1
        # Drawn instead of derived from the key, so that a seed which the dataset sets itself stays in effect.
        draws = int(torch.randint(1 << 32, (), device=CPU)), random.getrandbits(32), int(np.random.random() * 2**32)
        self._seeds = [(draw + index) % 2**32 for draw in draws]
        if batch is not END and (index == 0 or (index > 4 and index.bit_count() == 1)):
            self._digests[index] = digest(batch)
        if batch is END or index + 1 == self._length:
            self._iterator, self._running = iter(()), None  # an idle client needs no workers
        return batch

    # ------------------------------------------------------------------------------------------------------- resuming

    def state_dict(self, number: int, index: int, may_ask_loader: bool) -> dict[str, Any]:
        """What restores the current position, or an earlier one, given by its pass and index."""
        if self._saved is not None:
            return self._saved
        is_current = may_ask_loader and number == self.number and 0 < index == self._reads.get(number)
        return {
            "number": number,
            "index": index,
            "loader": saved_state(self.loader) if is_current else None,
            "seeds": self._seeds,
            "epoch": self._epoch if index else None,
            "has_memory": self.has_memory,
            "reads": {earlier: reads for earlier, reads in self._reads.items() if earlier < number},
            "fetched": self._reads.get(number, 0),
            "digests": dict(self._digests) if number == self.number else {},
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Go to a saved position; the loader is advanced when the next minibatch is needed."""
        self.close()
        end_persistent_workers(self.loader)
        self._saved, self.number, self.index = state, state["number"], state["index"]

    def follow(self, state: dict[str, Any], continues: bool) -> None:
        """Replace the loader that saved ``state``; with ``continues``, go on in its pass if it has the same data."""
        self.number = state["number"]
        if not continues:
            self.number += bool(state["index"])
        elif state["index"] and self.first_digest() == state["digests"].get(0):
            self._skip(state["index"])

    def return_to(self, state: dict[str, Any]) -> None:
        """After counting a new pass, go on in the one that ``state`` has left open, if the loader can repeat it."""
        if state["index"] and not (self.has_memory or state["has_memory"] or isinstance(self.loader, Iterator)):
            self.restart()
            self.follow(state, continues=True)

    def _seek(self) -> None:
        state = self._saved
        if state is None:
            return
        self._has_memory = self._has_memory or state["has_memory"]
        owner = None if state["loader"] is None else state_owner(self.loader)
        if owner is None and state["has_memory"]:
            for number, reads in state["reads"].items():
                self.number = number
                self._skip(reads)
                self.close()
        self.number, self.index, self._reads, self._digests = state["number"], 0, dict(state["reads"]), {}
        # A hook may have set the dataset's epoch since; one that ran before a mid-epoch checkpoint is not repeated.
        epoch = getattr(self._dataset, "epoch", 0)
        if state["epoch"] is not None:
            self._dataset.set_epoch(state["epoch"])
        if owner is not None:
            owner.load_state_dict(copy.deepcopy(state["loader"]))
            self._iterator = self._open(state["index"])
            self.index, self._seeds, self._digests = state["index"], state["seeds"], dict(state["digests"])
            self._ahead.append(self._fetch())  # a generator reads the state and the epoch only now
        elif state["index"] == length_of(self.loader) and not state["has_memory"]:
            self._iterator, self.index = iter(()), state["index"]
            self._reads[self.number] = self.index + 1
        else:
            self._replay(state)
        if state["epoch"] is not None:
            self._dataset.set_epoch(max(epoch, state["epoch"]))
        self._saved = None

    def _replay(self, state: dict[str, Any]) -> None:
        self._skip(state["index"])
        differs = any(state["digests"].get(index, found) != found for index, found in self._digests.items())
        if differs or self.index != state["index"]:
            warnings.warn(
                f"Resuming is not exact: {self.name} yields different minibatches than before the checkpoint, so "
                "samples may be lost or repeated. Seed it, or give it state_dict and load_state_dict methods.",
                stacklevel=2,
            )
        while state["has_memory"] and self._reads.get(self.number, 0) < state.get("fetched", 0):  # as counting did
            batch = self._fetch()
            self._ahead.append(batch if batch is END else detached_copy(batch, self._has_workers))

    def _skip(self, count: int) -> None:
        for _ in range(count):
            if not self._take(1):
                break


def bytes_of(value: Any) -> int:
    """An estimate of the memory of one entry of a minibatch."""
    if isinstance(value, (str, bytes, int, float, type(None))):
        return value.__sizeof__()
    is_dense = isinstance(value, np.ndarray) or (isinstance(value, torch.Tensor) and value.layout == torch.strided)
    return int(value.nbytes) if is_dense else OBJECT_BYTES


def detached_copy(batch: Any, from_worker: bool) -> Any:
    """A minibatch that can be kept: loaders may reuse buffers, and each tensor of a worker holds a file descriptor."""
    return copy.deepcopy(batch) if from_worker else tree_map_only(torch.Tensor, clone, batch)
