"""Turns the training data that the user passes into an indexed loader or into client data sources."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from torch.utils.data import ConcatDataset, DataLoader, DistributedSampler

from lightning_fed._lightning import CombinedLoader, Trainer, isolate_rng, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.data.client_loaders import ClientLoaders
from lightning_fed.data.federated_dataset import FederatedDataset
from lightning_fed.federation.data.data_checks import compare_samples, require_common_dataset
from lightning_fed.federation.data.full_batch import share_full_batch
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.loader import JointDataset, is_indexed
from lightning_fed.federation.plan.local_work import LocalWork
from lightning_fed.federation.plan.participation import FullParticipation
from lightning_fed.federation.plan.randomness import Stream, derive_seed, seed_generators
from lightning_fed.federation.plan.sources.client_sources import ClientSources
from lightning_fed.federation.plan.sources.loaders import (
    CPU,
    independent,
    is_partitioned,
    length_of,
    members_of,
    with_members,
)
from lightning_fed.federation.plan.sources.sizes import Horizon, Size, measure
from lightning_fed.federation.plan.sources.state import shared_generators
from lightning_fed.module_state.shared_values import is_users

if TYPE_CHECKING:
    from lightning_fed.federation.checkpoints.resuming import FederationCheckpoint
    from lightning_fed.federation.plan.sources.feed import Feed
    from lightning_fed.federation.plan.sources.source import Source
    from lightning_fed.federation.plan.sources.split import SplitLoader

READ_AHEAD_BYTES = 256 << 20  # per rank, for minibatches that were read to count them


@dataclass
class WholeData:
    """Carries training data to the strategy in one piece; Lightning would flatten a collection and start iterators."""

    data: Any

    def __iter__(self) -> Iterator[Any]:
        return iter(())


def set_up_whole(trainer: Trainer, setup_data: Callable[[], None]) -> None:
    """Only Lightning gets wrapped data; a hook that asks the same source gets the user's."""
    with Patches() as patches:
        patches.wrap(trainer.fit_loop._data_source, "dataloader", request_whole)
        patches.set(trainer.state, "stage", trainer.state.stage)
        patches.ignore_warning("Your `IterableDataset` has `__len__` defined")  # the plan has a length
        trainer.training = True  # also if a hook of the sanity check needs the data
        setup_data()


def request_whole(request: Callable[[], Any]) -> Any:
    """Call Lightning's request for the training data, and wrap anything but a single DataLoader."""
    data = request()
    if isinstance(data, DataLoader):
        return data
    combined = data if isinstance(data, CombinedLoader) else CombinedLoader(data, "max_size_cycle")
    if not all(hasattr(member, "__iter__") or hasattr(member, "__getitem__") for member in combined.flattened):
        return data  # Lightning reports it
    if combined._mode == "sequential":
        raise ValueError("Lightning cannot train on CombinedLoader(mode='sequential'). Use another mode.")
    return WholeData(data if any(member is data for member in combined.flattened) else combined)


def unwrap(data: Any, num_clients: int, joins: bool = True) -> Any:
    """The user's data. With ``joins``, map-style client datasets become one indexed loader and share its workers."""
    data = data.data if isinstance(data, WholeData) else data
    if not joins or not isinstance(data, ClientLoaders):
        return data
    if callable(data.clients) or not data.loader_options or data.sizes:
        return data
    data.check_count(num_clients)
    if "sampler" in data.loader_options or not all(is_indexed(data.loader(client)) for client in range(num_clients)):
        return data
    if (read := getattr(data.clients[0], "__getitems__", None)) and is_users(getattr(read, "__module__", "")):
        rank_zero_warn("ClientLoaders reads datasets without their __getitems__. To use it, pass DataLoaders.")
    joined: ConcatDataset[Any] = ConcatDataset(data.clients)
    shards = np.split(np.arange(len(joined)), joined.cumulative_sizes[:-1])
    dataset = FederatedDataset(joined, shards)
    dataset.client_ids = data.client_ids
    return DataLoader(dataset, **data.loader_options)


def uses_indices(loader: Any, resumed: FederationCheckpoint | None) -> bool:
    """Whether the engine draws the sample indices itself.

    Raises:
        ValueError: if the resumed run read its data the other way.
    """
    indexed = is_indexed(loader)
    if resumed is None or indexed == (resumed.header.get("sources") is None):
        return indexed
    if not indexed and isinstance(getattr(loader, "sampler", None), DistributedSampler):
        return True  # a run that began with a subclass of it being replaced keeps its minibatches
    raise ValueError(
        f"The checkpoint {str(resumed.path)!r} was saved with another kind of training loader or sampler. Resume with "
        "the same one, or load only its weights with `load_from_checkpoint`."
    )


class SourceSetup:
    """Opens the sources of this rank's clients, and agrees on their sizes with the other ranks.

    Args:
        federation: whose clients.
        trainer: of the fit.
        work: of a client in a round.
        limit: the user's ``limit_train_batches``.
        resumed: the checkpoint that the fit resumes from, if any.
    """

    _may_grow = False  # whether a resumed run accepts other sizes

    def __init__(
        self,
        federation: Federation,
        trainer: Trainer,
        work: LocalWork,
        limit: int | float,
        resumed: FederationCheckpoint | None,
    ) -> None:
        self.federation, self.work, self._module = federation, work, trainer.lightning_module
        self.horizon = Horizon(
            needs_length=work.local_steps is None or federation.policy.rounds_per_epoch == "pass",
            per_epoch=limit if isinstance(limit, int) else None,
            per_fit=trainer.max_steps * work.accumulate if trainer.max_steps > 0 else None,
        )
        if trainer.overfit_batches > 0 and federation.sources is None:  # type: ignore[attr-defined]
            rank_zero_warn(
                "This training data is iterated as given, so overfit_batches repeats the same minibatches only if it "
                "does not shuffle and local_steps is not set."
            )
        reloads = trainer.reload_dataloaders_every_n_epochs  # type: ignore[attr-defined]
        self._may_have_grown = self._may_grow and not reloads
        has_open_passes = self.horizon.needs_length and work.local_steps is not None
        self._continues_passes = has_open_passes and resumed is None and not reloads  # in a further fit
        self.saved: dict[str, Any] | None = None  # kind and sizes, if the same loaders continue
        self.positions: dict[int, dict[str, Any]] = {}
        self._given: list[ClientLoaders] = []
        self._resumes_reloaded = resumed is not None and 0 < reloads <= resumed.next_epoch
        if resumed is not None:
            self.positions = resumed.positions
            if resumed.begins_with_reload(federation, reloads):
                for name in ("minibatches per client", "rounds an epoch"):  # a reloaded loader may have another length
                    resumed.header["settings"].pop(name, None)
            else:
                self.saved = resumed.header["sources"]
        elif (sources := federation.sources) is not None and (federation.round or federation.joint_index):
            # A resumed fit may load twice, and counting a stream's minibatches takes one of its passes.
            self.positions = sources.followed or sources.positions(federation.round, federation.joint_index)

    def open(self, data: Any) -> tuple[ClientSources, list[Any]]:
        """The sources, and each client's sample indices (a range if there is no common dataset); a collective call."""
        with isolate_rng(include_cuda=False):
            parts = [self._per_client(member, is_alone=member is data) for member in members_of(data)]
            if any(parts):
                self._given = [part for part in parts if isinstance(part, ClientLoaders)]
                sources = self._own(partial(client_loader, data, parts, self.federation.seed))
            else:
                sources = self._shared(data)
        if self.saved is None:
            sources.followed = self.positions
        else:
            sources.restore(self.positions)
            if missing := sorted(sources.feeds.keys() - self.positions.keys()):
                warnings.warn(f"Clients {missing[:10]} restart their loaders: no position was saved.", stacklevel=2)
        if (split := parts[0]) is not None and not isinstance(split, ClientLoaders) and split.whole is data:
            if data.batch_sampler is not None:
                sources.dataset = JointDataset(data.dataset, data.collate_fn, self.federation.seed, self.work.replica)
            sources.sampler_state, earlier = split.state, self.federation.sources
            if split.state and earlier and earlier.sampler_state == split.state and self.positions:
                rank_zero_warn(
                    f"The data was loaded again, and the clients' copies of {type(split.sampler).__name__} start from "
                    "the same state as before, so their order may repeat. Seed it by epoch, or give it no generator."
                )
            return sources, split.shards
        if self._resumes_reloaded and any(position["has_memory"] for position in self.positions.values()):
            warnings.warn(
                "Resuming is not exact if the training loader keeps its generator or other state when it is reloaded. "
                "Create that state in train_dataloader, from the epoch.",
                stacklevel=1,
            )
        given = next((part.sizes for part in parts if part is not None and part.sizes), None)
        samples = given or self._samples(sources)
        if self._given and not given and len(samples) > len({*samples}) == 1:
            from lightning_fed.federation.data.common_sizes import warn_of_common_size

            warn_of_common_size([feed.source.loader for feed in sources.feeds.values()], sources.batches, parts)
        return sources, [range(size) for size in samples]

    def _per_client(self, loader: Any, is_alone: bool) -> ClientLoaders | SplitLoader | None:
        from lightning_fed.federation.plan.sources.split import SplitLoader, can_split

        num_clients = self.federation.num_clients
        if isinstance(loader, ClientLoaders):
            loader.check_count(num_clients)
            return loader
        if is_partitioned(loader) or (is_alone and num_clients > 1 and can_split(loader)):
            if self.federation.policy.data == "shared":
                require_common_dataset(self.federation, loader.dataset)
                compare_samples(self.federation, loader)
            return SplitLoader(loader, num_clients, self.federation.seed)
        return None

    def _own(self, loader_of: Callable[[int], Any], shares_seed: bool = False) -> ClientSources:
        from lightning_fed.federation.plan.sources.feed import Feed
        from lightning_fed.federation.plan.sources.source import Source

        federation, hosted = self.federation, self.federation.exchange.clients
        feeds: list[Feed] = []
        is_sampled = not isinstance(federation.participation, FullParticipation)

        def measure_all() -> list[Size]:
            loaders = {client: loader_of(client) for client in self._measured_clients()}
            shared = shared_generators(loaders, self._given)
            for client, loader in loaders.items():
                key = federation.seed, 0 if shares_seed else client
                source = Source(loader, f"the loader of client {client}", key, pauses=is_sampled)
                source.shared_generators = shared.get(client, [])
                feeds.append(Feed(self._followed(source, client), range(client, client + 1), self.work))
            return [self._measure(feed, feed.clients.start, len(feeds)) for feed in feeds]

        self._check_kind("own", federation.num_clients)
        sizes = self._sizes(measure_all, feeds)
        return ClientSources("own", [feed for feed in feeds if feed.clients.start in hosted], sizes, loader_of)

    def _measured_clients(self) -> range:
        return self.federation.exchange.clients

    def _sizes(self, measure_all: Callable[[], list[Size]], feeds: list[Feed]) -> list[Size]:
        return [size for of_host in self._of_hosts(measure_all) for size in of_host]

    def _shared(self, data: Any) -> ClientSources:
        from lightning_fed.federation.plan.sources.feed import Feed
        from lightning_fed.federation.plan.sources.source import Source

        federation, ranks = self.federation, self.federation.ranks
        source = Source(data, "the training loader", (federation.seed, 0))
        self._followed(source, min(self.positions, default=0))
        if self.saved is not None:
            is_sharded = self.saved["kind"] == "sharded"
        else:
            is_sharded = ranks.world_size > 1 and len(set(self._of_ranks(source.first_digest))) > 1
        if is_sharded and self.work.ranks_per_client > 1:
            raise ValueError(
                "The training loader differs between ranks, but with ranks_per_client > 1 a client's ranks must read "
                "the same data. Remove its sharding by rank, or use ClientLoaders."
            )
        kind = "sharded" if is_sharded else "shared"
        self._check_kind(kind, federation.layout.num_hosts if is_sharded else 1)
        feed = Feed(source, federation.exchange.clients if is_sharded else range(federation.num_clients), self.work)
        sizes = self._of_hosts(partial(self._measure, feed, federation.exchange.host if is_sharded else 0, 1))
        if not is_sharded and any(size != sizes[0] for size in sizes):
            raise ValueError(
                "The training loader starts with the same minibatch on all ranks, but its lengths differ "
                f"({[size['per_pass'] for size in sizes]}). Give all ranks the same data, or use ClientLoaders."
            )
        if any(size["per_pass"] == 1 and len(size["batches"]) > 1 for size in sizes):
            share_full_batch(federation)
        elif federation.num_clients > 1 and federation.sources is None:  # once, also if the loader is reloaded
            whom = "each rank's own clients, because it differs between ranks" if is_sharded else "the clients"
            rank_zero_warn(
                f"The minibatches of the training loader go in turn to {whom}, so a sample can reach several clients. "
                "To give each client its own samples, pass one loader per client with lightning_fed.data.ClientLoaders"
                ", or a partitioned dataset (docs/guides/loaders.md)."
            )
        return ClientSources(kind, [feed], sizes if is_sharded else sizes[:1], None)

    def _followed(self, source: Source, client: int) -> Source:
        """Let a reloaded loader continue after its predecessor."""
        if self.saved is None and client in self.positions:
            source.follow(self.positions[client], continues=not self.horizon.needs_length)
            source.pause()
        return source

    def _measure(self, feed: Feed, number: int, num_feeds: int) -> Size:
        if self.saved is not None and length_of(feed.source.loader) is None:
            size: Size | None = self.saved["sizes"][number]  # None at a new site
            position = self.positions.get(number, {})
            is_stateless = not (position.get("has_memory") or position.get("loader"))
            if size and not (self._may_have_grown and size["per_pass"] and is_stateless):
                return size
        from lightning_fed.step_watchers.counted_streams import count_watched

        size = measure(feed, self.horizon, READ_AHEAD_BYTES // num_feeds, partial(count_watched, self._module))
        if self._continues_passes and (earlier := self.positions.get(feed.clients.start)):
            is_same = self.federation.sources is not None and size in self.federation.sources.sizes[number : number + 1]
            if is_same and earlier["index"] != size["per_pass"]:
                feed.source.return_to(earlier)
        feed.source.pause()
        return size

    def _check_kind(self, kind: str, count: int) -> None:
        if self.saved is not None and (self.saved["kind"], len(self.saved["sizes"])) != (kind, count):
            raise ValueError(
                f"The checkpoint has positions for {len(self.saved['sizes'])} training loaders, but this run has "
                f"{count}. Pass the data in the same way; a stream that shards itself also needs the same number of "
                "ranks."
            )

    def _samples(self, sources: ClientSources) -> list[int]:
        samples = [count for size in sources.sizes for count in size["samples"] or ()]
        if len(samples) == self.federation.num_clients:
            return samples
        if sources.kind == "own":
            rank_zero_warn(
                "Some clients' loaders have no length, so all clients count as equally large. To weight them by "
                "size, pass ClientLoaders(..., sizes=[...])."
            )
        return [1] * self.federation.num_clients

    def _of_hosts[Result](self, function: Callable[[], Result]) -> list[Result]:
        return self._of_ranks(function)[:: self.work.ranks_per_client]

    def _of_ranks[Result](self, function: Callable[[], Result]) -> list[Result]:
        """A function's result on each rank. If it raises on one rank, all ranks raise."""
        ranks = self.federation.ranks
        try:
            result = function()
        except Exception as error:
            ranks.gather_plain((None, ranks.describe(error)))
            raise
        results = ranks.gather_plain((result, None))
        for rank, (_, failure) in enumerate(results):
            if failure is not None:
                raise ValueError(f"{ranks.name(rank).capitalize()} cannot open its training data. {failure}")
        return [result for result, _ in results]


def client_loader(data: Any, parts: list[ClientLoaders | SplitLoader | None], seed: int, client: int) -> Any:
    """A client's loader; members of a combined loader that are not per client are common to all."""
    seed_generators(derive_seed(Stream.SPLIT, seed, client, 0), CPU)  # a factory may draw random numbers
    members = [
        independent(member) if part is None else part.loader(client) for member, part in zip(members_of(data), parts)
    ]
    return with_members(data, members)
