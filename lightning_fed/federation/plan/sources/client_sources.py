"""The data sources of a rank's clients, and the loader that Lightning iterates in their place."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

import numpy as np

from lightning_fed.data.client_loaders import minibatches
from lightning_fed.federation.plan.data_generators import read_aside
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.plan.randomness import Stream, derive_seed, seed_generators
from lightning_fed.federation.plan.sampler import ClientBatchSampler
from lightning_fed.federation.plan.sources.loaders import (
    CPU,
    LoaderView,
    Strided,
    independent,
    is_map_style,
    members_of,
    rebatched,
)
from lightning_fed.federation.plan.sources.sizes import ENDLESS, Size
from lightning_fed.federation.plan.sources.state import augmenting_generators, stream_generators

if TYPE_CHECKING:
    from lightning_fed.federation.plan.sources.feed import Feed, Position

PREVIEW = 100  # minibatches that stand for a stream with no known end


class ClientSources:
    """Fills joint steps with minibatches, and saves and restores the positions of the sources.

    Args:
        kind: ``"own"`` loaders, one ``"shared"`` stream, or a stream ``"sharded"`` by rank.
        feeds: those of this rank's clients.
        sizes: of the sources of all ranks, in client order.
        loader_of: builds a client's own loader; None for a stream.

    Attributes:
        description: what a checkpoint stores besides the positions.
        batches: minibatches per local epoch of every client.
        dataset: that the clients' shards index; None if there is no common one.
        sampler_state: the digest of a sampler with state, when the clients got their copies of it.
        followed: the positions of the loaders that these have replaced, until the first joint step.
    """

    def __init__(
        self, kind: str, feeds: Sequence[Feed], sizes: list[Size], loader_of: Callable[[int], Any] | None
    ) -> None:
        self.kind, self.sizes, self._loader_of = kind, sizes, loader_of
        self.description = {"kind": kind, "sizes": sizes}
        self.feeds = {feed.clients.start: feed for feed in feeds}
        self.batches = [count for size in sizes for count in size["batches"]]
        self.dataset: Any = None
        self.sampler_state: str | None = None
        self.followed: dict[int, dict[str, Any]] = {}
        self._size_of = [size for size in sizes for _ in size["batches"]]
        for client, feed in self.feeds.items():
            size = self._size_of[client]
            feed.length, feed.is_truncated = sum(size["batches"]), size["is_truncated"]
            feed.source.expected = size["per_pass"] if feed.work.local_steps is None else None
        self._phase: tuple[tuple[int, int], int, np.ndarray] | None = None
        self._loaded: tuple[int, int] | None = None  # round and index of the last joint step
        self._before: dict[int, Position] = {}  # of the feeds that it read
        self._ahead: dict[Feed, Feed] = {}
        self._active: set[int] = set()  # clients whose loaders may have workers

    def load(self, joint: JointBatch, sampler: ClientBatchSampler, *, reads_ahead: bool = False) -> None:
        """Read the minibatches of a joint step that is about to run; with ``reads_ahead``, keep the positions."""
        self._loaded, self._before, self.followed = (joint.round, joint.index), {}, {}
        if self.kind == "own" and joint.index == 0:
            sampled = {*np.concatenate(sampler.cohorts_of(joint.round)).tolist()} if self._active else set()
            for client in self._active - sampled:
                self.feeds[client].source.pause()
            self._active &= sampled
        self._active.update(part.client for part in joint.parts)
        shares = {}
        if joint.begins_phase:
            self._ahead = {}
        for feed, step, active, cohort in self._readers(joint, sampler):
            if reads_ahead and can_read_ahead(feed):
                feed = self._ahead_of(feed, step, self._phase_plan(joint, sampler)[1])
            else:
                self._before[feed.clients.start] = feed.position
            shares.update(feed.read(step, active, cohort))
        joint.stacked = None
        for part in joint.parts:
            part.batch, part.weight = shares[part.client]

    @property
    def has_streams(self) -> bool:
        """Whether fine-tuning advances a position."""
        return not all(map(can_read_ahead, self.feeds.values()))

    def _ahead_of(self, feed: Feed, step: int, counts: np.ndarray) -> Feed:
        """A copy of the feed for this phase, whose clients take ``counts`` steps; a resumed fit repeats its reads."""
        if feed not in self._ahead:
            self._ahead[feed] = ahead = feed.next_pass()
            cohort = {client for client in feed.clients if counts[client]}
            for earlier in range(step):
                ahead.read(earlier, sorted(client for client in cohort if counts[client] > earlier), cohort)
        return self._ahead[feed]

    def stop(self, round: int, index: int, sampler: ClientBatchSampler) -> None:
        """The fit ends after ``index`` joint steps of a round; keep the unread minibatches for the next round."""
        if self._loaded == (round, index):  # a hook has stopped the fit before this step
            self.close(round, index)
        turns = sampler.turns_in(round)[0].tolist()
        steps = {
            client: min(index, sampler.work.batches_per_phase(size, turns[client]))
            for client, size in enumerate(sampler.sizes)
        }
        for feed in self.feeds.values():
            feed.stop(steps)

    def _readers(
        self, joint: JointBatch, sampler: ClientBatchSampler
    ) -> Iterator[tuple[Feed, int, list[int], Container[int]]]:
        """Each feed that a joint step reads, the step's number in its phase, and the clients of step and phase."""
        if self.kind == "own":
            first = self._phase_plan(joint, sampler)[0] if joint.phase else 0
            for part in joint.parts:
                yield self.feeds[part.client], part.index - first, [part.client], [part.client]
            return
        (feed,), (first, counts) = self.feeds.values(), self._phase_plan(joint, sampler)
        step = joint.index - first
        if active := [client for client in np.flatnonzero(counts > step).tolist() if client in feed.clients]:
            yield feed, step, active, set(np.flatnonzero(counts).tolist())

    def _phase_plan(self, joint: JointBatch, sampler: ClientBatchSampler) -> tuple[int, np.ndarray]:
        """The first joint step of the phase, and each client's minibatches in it."""
        if self._phase is None or self._phase[0] != (joint.round, joint.phase):
            turns = sampler.turns_in(joint.round)
            counts = turns[joint.phase] * np.array([sampler.work.batches_per_phase(size) for size in sampler.sizes])
            self._phase = (joint.round, joint.phase), sum(map(sampler.joint_steps_for, turns[: joint.phase])), counts
        return self._phase[1:]

    def preview(self, client: int, batch_size: int | None = None) -> Iterator[Any]:
        """One pass over a client's minibatches that keeps its training position, but reseeds the global generators.

        Raises:
            ValueError: if only another rank can read them.
        """
        feed = self.feeds.get(client) or next(iter(self.feeds.values()))
        length = self._size_of[client]["per_pass"] or min(self.batches[client], PREVIEW)
        if client in feed.clients:
            start = 0 if self._size_of[client]["per_pass"] == 1 else client - feed.clients.start
            resized = rebatched(original := feed.source.copy_of_loader(), batch_size)
            length = length if resized is original else -(-length * original.batch_size // resized.batch_size)
            loader = Strided(resized, start, len(feed.clients))
        elif self._loader_of is not None:
            loader = independent(self._loader_of(client))
        else:
            raise ValueError(f"The data of client {client} is needed here, but is on another rank. Use ClientLoaders.")
        seed_generators(derive_seed(Stream.SHUFFLE, feed.source.key[0]), CPU)
        of_streams, seed = stream_generators(loader), derive_seed(Stream.CLIENT_PASS, feed.source.key[0], client)
        batches = read_aside(partial(minibatches, loader), augmenting_generators(loader).search(), of_streams, seed)
        return islice(batches, length)

    def positions(self, round: int, index: int) -> dict[int, dict[str, Any]]:
        """The state of each feed before the next joint step, whose minibatches may have been read already."""
        before = self._before if self._loaded == (round, index) else {}
        return {client: feed.state_dict(before.get(client)) for client, feed in self.feeds.items()}

    def drop_loaded(self) -> None:
        """The epoch has ended between two rounds: minibatches that were read for the next one count as used."""
        self._loaded = None

    def close(self, round: int, index: int) -> None:
        """End the iterators and their workers; the positions remain for a checkpoint or another fit."""
        self.restore(self.positions(round, index))

    def restore(self, positions: Mapping[int, dict[str, Any]]) -> None:
        """Close the iterators of the given feeds, which continue from these positions."""
        self._loaded, self._ahead = None, {}
        for client in self.feeds.keys() & positions.keys():
            self.feeds[client].load_state_dict(positions[client])


def can_read_ahead(feed: Feed) -> bool:
    return all(map(is_map_style, members_of(feed.source.loader)))


class PlanLoader(LoaderView):
    """Yields joint steps without data; each is filled when it runs, so Lightning's prefetching moves no position."""

    def __init__(self, loader: Any, sources: ClientSources, plan: ClientBatchSampler) -> None:
        super().__init__(loader)
        self._sources, self._plan = sources, plan
        if sources.dataset is not None:
            self.dataset = sources.dataset

    def __iter__(self) -> Iterator[JointBatch]:
        return iter(self._plan)

    def __len__(self) -> int:
        if (length := len(self._plan)) >= ENDLESS:
            raise TypeError("the training data has no known end")
        return length

    def hosted_minibatches(self, limit: int | None = None, batch_size: int | None = None) -> HostedMinibatches:
        """The training data of this rank's clients, for callbacks that measure something on it."""
        lengths = {client: self._sources.batches[client] for client in self._plan.clients}
        if self._sources.kind != "own":
            return HostedMinibatches(self._sources.preview, lengths, None)
        return HostedMinibatches(partial(self._sources.preview, batch_size=batch_size), lengths, limit)


class HostedMinibatches:
    """One pass over the minibatches of some clients; with a limit, the first of each in proportion to its length."""

    def __init__(self, read: Callable[[int], Any], lengths: Mapping[int, int | None], limit: int | None) -> None:
        self._read, self._counts = read, dict[int, int | None].fromkeys(lengths)
        ends = np.cumsum([float(length or ENDLESS) for length in lengths.values()])
        if limit is not None and lengths:
            counts = np.diff(np.ceil(limit * ends / ends[-1]), prepend=0)
            self._counts = {client: int(count) for client, count in zip(lengths, counts) if count}

    def __iter__(self) -> Iterator[Any]:
        return chain.from_iterable(islice(self._read(client), count) for client, count in self._counts.items())
