"""Turns the user's loaders into those of a federation, and reads the training data of single clients."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, cast

import numpy as np
import torch
from torch.utils.data import DataLoader

from lightning_fed._lightning import Trainer, isolate_rng
from lightning_fed.data.client_loaders import ClientLoaders
from lightning_fed.data.labels import labels_in_batches, labels_of
from lightning_fed.federation.checkpoints.settings import data_settings, require_equal
from lightning_fed.federation.data.data_checks import (
    OWN_DATA,
    is_compared,
    require_common_dataset,
    require_same_classes,
    warn_of_data_in_buffers,
)
from lightning_fed.federation.data.full_batch import share_full_batch
from lightning_fed.federation.data.training_data import SourceSetup, unwrap, uses_indices
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.launch.agreement import require_agreement
from lightning_fed.federation.plan.loader import batching_of, check_shards, client_shards, federated_loader, order_of
from lightning_fed.federation.plan.local_work import LocalWork
from lightning_fed.federation.plan.numbering import apply_numbering, check_files, client_ids_of
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.federation.plan.sampler import ClientBatchSampler
from lightning_fed.federation.plan.sources.client_sources import PlanLoader
from lightning_fed.federation.plan.sources.loaders import batch_size_of, is_partitioned, nominal_size
from lightning_fed.federation.rounds.evaluation_data import (
    HostedLoaders,
    divide_minibatches,
    has_plain_order,
    shard_for_evaluation,
)

if TYPE_CHECKING:
    from lightning_fed.federation.checkpoints.resuming import FederationCheckpoint


class Planning(Protocol):
    def make_sampler(self, loader: Any, **plan: Any) -> ClientBatchSampler: ...
    def next_position(self) -> tuple[int, int]: ...


class DataLoading:
    """The data of one strategy.

    Attributes:
        dataset: the indexed training data, if there is any.
        resumed: the checkpoint of the fit, until its settings have been compared with the training loader.
    """

    _fix_of_plans = OWN_DATA  # for ranks whose loaders lead to different rounds
    _is_sharding_wanted = False

    def __init__(self, fit: Fit) -> None:
        self.fit, self.federation = fit, fit.federation
        self.dataset: Any = None
        self.resumed: FederationCheckpoint | None = None
        self._labels: np.ndarray | None = None
        self._order = ""  # of training samples, as the user's loader says

    def take_over_sampling(self, trainer: Trainer) -> None:
        """Lightning's sampler would split every client's data over the ranks, and shuffle whatever the loader says."""
        self._is_sharding_wanted |= bool(trainer._accelerator_connector.use_distributed_sampler)
        trainer._accelerator_connector.use_distributed_sampler = False

    def process(self, dataloader: object, trainer: Trainer) -> object:
        """Give a training loader the client-aware sampler, and let ranks share an evaluation loader's samples."""
        federation = self.federation
        site, evaluate = federation.ranks.site, federation.policy.evaluate
        if trainer.predicting and not (evaluate == "personal" and isinstance(dataloader, ClientLoaders)):
            return dataloader
        if trainer.training:
            data = self._training_data(dataloader)
            plan_rounds: Callable[[], object] = partial(self._training_loader, data, trainer)
            for extension in federation.extensions:
                plan_rounds = partial(extension.training_loader, data, plan_rounds)
            return plan_rounds()
        if (of_clients := self._clients_loaders(dataloader)) is not None:
            stage = "predict" if trainer.predicting else "test" if trainer.testing else "val"
            overfits = stage == "val" and trainer.overfit_batches  # type: ignore[attr-defined]
            option = "overfit_batches" if overfits else f"limit_{stage}_batches"
            if not trainer.fast_dev_run:  # type: ignore[attr-defined]
                of_clients.warn_of_limit(option, getattr(trainer, option))
            return of_clients
        if isinstance(dataloader, DataLoader) and has_plain_order(dataloader):
            if len({*site.gather_plain(len(dataloader.dataset))}) > 1:  # type: ignore[arg-type]
                return dataloader  # the user has divided the samples
            share = shard_for_evaluation(dataloader, site.world_size, site.global_rank, evaluate)
        else:
            share = divide_minibatches(dataloader, federation)
        if share is not dataloader:
            from lightning_fed.federation.rounds.divided_evaluation import warn_of_unwanted_sharding

            warn_of_unwanted_sharding(dataloader, trainer, self._is_sharding_wanted)
        return share

    def _training_loader(self, dataloader: Any, trainer: Trainer) -> object:
        """Plan the rounds for the user's data, and return the loader of joint steps."""
        federation = self.federation
        strategy = cast(Planning, trainer.strategy)
        apply_numbering(dataloader, federation.data.numbers_by_size)
        federation.data.ids = self._client_ids(dataloader)
        check_files(strategy, federation.num_clients, federation.client_ids)
        federation.client_options.assign(federation.data.ids, federation.num_clients)
        indexed = uses_indices(dataloader, self.resumed)
        batch_size, shuffle, drop_last = (
            batching_of(dataloader) if indexed else (nominal_size(dataloader), False, False)
        )
        self._order = order_of(dataloader) if indexed else ""
        work = LocalWork(
            batch_size=batch_size,
            local_epochs=federation.epochs_per_turn,
            local_steps=federation.steps_per_turn,
            accumulate=trainer.accumulate_grad_batches,
            shuffle=shuffle,
            drop_last=drop_last,
            ranks_per_client=len(federation.layout.ranks_of(federation.exchange.host)),
            replica=federation.layout.replica_of_rank(federation.ranks.global_rank),
            phases=len(federation.algorithm.phases),
            turns=federation.whole_turns,
        )
        planned: list[Any]  # for each client, a sequence of as many samples as its minibatches are planned for
        if indexed:
            require_common_dataset(federation, dataloader.dataset)
            require_same_classes(federation, dataloader)
            planned = self._shards_of(dataloader)
            check_shards(planned, work)
            sources, federation.data.shards = None, planned
        else:
            limit = self.fit.epoch_limit.of_user(trainer)
            setup = federation.class_for(SourceSetup)(federation, trainer, work, limit, self.resumed)
            sources, federation.data.shards = setup.open(dataloader)
            planned = [range(batches * work.client_batch_size) for batches in sources.batches]
            federation.exchange.balances_cohorts = False  # a client stays on the rank that has its source
        federation.sources = sources
        rounds = federation.policy.rounds_per_epoch
        rounds = rounds if isinstance(rounds, int) else work.rounds_per_pass(planned)
        work, rounds = self.fit.epoch_limit.apply(trainer, work, rounds, max(map(len, planned)))
        mine = self.settings(work, rounds)
        if is_compared(federation):
            plan = {name: mine[name] for name in mine if not name.startswith("minibatches")}
            require_agreement(federation, "plan", plan, self._fix_of_plans)
        if self.resumed is not None:
            self._resume(self.resumed, mine, rounds, trainer)
        for extension in federation.extensions:
            extension.before_sampler()
        federation.sampler = strategy.make_sampler(
            dataloader,
            shards=planned,
            clients=federation.exchange.clients,
            work=work,
            cohorts_of=federation.cohorts_of,
            seed=federation.seed,
            rounds_per_epoch=rounds,
            next_position=strategy.next_position,
            takes_part=federation.takes_part,
            share_of=federation.exchange.share_of,
            foresees=not federation.participation.looks,
            epoch_start=partial(getattr, federation, "epoch_start"),
            turns=partial(getattr, federation, "turns"),
            turns_in=None if federation.has_even_turns else federation.turns_in,
            counted=federation.counted_turns,
            order=getattr(dataloader.sampler, "order", None) if indexed else None,
            indexed=indexed,
        )
        if federation.phases[-1].after_mix and not federation.joint_index:
            federation.set_cohorts()  # they may depend on where epochs and the fit end
        federation.sampler.advances_idle_clients = federation.data.legacy_data_order
        reloads = trainer.reload_dataloaders_every_n_epochs  # type: ignore[attr-defined]
        federation.sampler.restarts_passes = bool(reloads) and federation.policy.rounds_per_epoch == "pass"
        federation.sampler.pads_rounds = federation.participation.may_be_empty
        if sources is not None:
            self.dataset, self._labels = sources.dataset, None
            return PlanLoader(dataloader, sources, federation.sampler)
        loader = federated_loader(dataloader, federation.sampler, federation.seed)
        self.dataset, self._labels = loader.dataset, None
        return loader

    def _training_data(self, loader: object, joins: bool = True) -> Any:
        warn_of_data_in_buffers(self.federation, data := unwrap(loader, self.federation.num_clients, joins))
        return data

    def _clients_loaders(self, loader: object) -> HostedLoaders | None:
        return self.fit.evaluation_data.loaders(loader, self.dataset)

    def _client_ids(self, loader: object) -> list[str] | None:
        return client_ids_of(loader)

    def _resume(self, saved: FederationCheckpoint, settings: dict[str, Any], rounds: int, trainer: Trainer) -> None:
        if not self._reloads_since(saved, trainer):
            require_equal(saved.header["settings"], settings, str(saved.path))
        self.federation.position.begin_epoch(saved.epoch_start(rounds))
        if not trainer.reload_dataloaders_every_n_epochs:  # type: ignore[attr-defined]
            self.resumed = None  # else at the start of training, before which Lightning may reload

    def _reloads_since(self, saved: FederationCheckpoint, trainer: Trainer) -> int:
        """From the saved loader to this one; negative if it is requested before the loops are restored."""
        every: int = trainer.reload_dataloaders_every_n_epochs  # type: ignore[attr-defined]
        saved_epoch = max(0, saved.next_epoch - saved.begins_with_reload(self.federation, every))
        return every and trainer.current_epoch // every - saved_epoch // every

    def _shards_of(self, loader: Any) -> list[np.ndarray]:
        federation, num_clients = self.federation, self.federation.num_clients
        if num_clients > 1 and not is_partitioned(loader) and len(loader.dataset) == 1:
            share_full_batch(federation)
            return [np.zeros(1, dtype=np.int64)] * num_clients
        return client_shards(loader.dataset, num_clients, federation.seed, sort=not federation.data.legacy_data_order)

    def settings(self, work: LocalWork, rounds: int) -> dict[str, Any]:
        """What the training data decides, and a resumed run must share."""
        federation = self.federation
        if (sources := federation.sources) is None:
            return data_settings(work, rounds, federation.shards, self._order)
        settings = data_settings(work, rounds, [], self._order)
        return settings | {"minibatches per client": sources.batches, "ranks per loader": work.ranks_per_client}

    def labels_of(self, client: int) -> np.ndarray:
        """The classes of a client's training samples."""
        if self.dataset is None and (sources := self.federation.sources) is not None:
            with isolate_rng(include_cuda=False):
                return labels_in_batches(sources.preview(client), f"client {client}'s labels")
        if self._labels is None:
            self._labels = labels_of(self.dataset.data_of_user)
        return self._labels[self.federation.shards[client]]

    def minibatches_of(self, client: int, batch_size: int) -> Iterator[tuple[Any, int]]:
        """One pass over a client's training data, with the size of each minibatch; a stream keeps its own sizes."""
        if self.dataset is None and (sources := self.federation.sources) is not None:
            return ((batch, batch_size_of(batch)) for batch in sources.preview(client))
        chunks = torch.as_tensor(self.federation.shards[client], dtype=torch.int64).split(batch_size)
        round, load = self.federation.round, self.dataset.collated_with_own_seed
        key = Stream.CLIENT_PASS, self.federation.seed, round, client
        return ((load(chunk, derive_seed(*key, index), round), len(chunk)) for index, chunk in enumerate(chunks))
