"""What a forked process does: it runs Lightning's training loop on, with all clients or without the others."""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
from torch.utils.data import DataLoader, TensorDataset, default_collate
from torch.utils.data._utils.signal_handling import _remove_worker_pids
from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter

from lightning_fed._lightning import Trainer, isolate_rng
from lightning_fed._lightning.patches import Patches
from lightning_fed.data.federated_dataset import unwrapped
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.plan.sources.feed import Feed
from lightning_fed.federation.plan.sources.loaders import members_of
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.isolation.recording import Record, Recorder
from lightning_fed.isolation.sandbox import Finished, Send
from lightning_fed.isolation.silence import silence

inherited: list[Any] = []  # iterators of the fit's loaders; freeing one would run its cleanup


def strategy_of(trainer: Trainer) -> FederatedStrategy:
    assert isinstance(trainer.strategy, FederatedStrategy)
    return trainer.strategy


def next_phase(federation: Federation) -> tuple[list[int], int]:
    """This rank's clients in the next joint step, and the first joint step after that step's phase."""
    sampler, first = federation.sampler, 0
    turns = sampler.turns_in(federation.round)
    clients = sampler.share_of(np.flatnonzero(turns.any(axis=0))).tolist()
    for of_phase in turns:
        stop = first + sampler.joint_steps_for(of_phase)
        if stop > federation.joint_index:
            steps_of, done = sampler.work.batches_per_phase, federation.joint_index - first
            return [client for client in clients if steps_of(sampler.sizes[client], of_phase[client]) > done], stop
        first = stop
    return [], first


def prepare(trainer: Trainer) -> None:
    """Cut the process off from the fit. Its clients train one by one, since vectorized ones round differently."""
    silence(trainer)
    if clients_per_step := getattr(strategy_of(trainer).fit.joint_step, "clients_per_step", None):
        clients_per_step.give_up("to compare them exactly")
    leave_inherited_workers()


def train(trainer: Trainer, clients: Sequence[int], detailed: Collection[int], stop: int, send: Send) -> None:
    """Train until a joint step of the round or until validation, and send the records of each step.

    Args:
        trainer: about to fetch a batch.
        clients: those to record.
        detailed: see :class:`Recorder`.
        stop: the first joint step that is not run.
        send: to the fit's process.
    """
    loop, fetcher = trainer.fit_loop.epoch_loop, trainer.fit_loop._data_fetcher
    assert fetcher is not None
    federation = strategy_of(trainer).federation

    def emit(records: list[Record], joint: JointBatch) -> None:
        send(records)
        if joint.index + 1 >= stop:  # before the clients communicate
            raise Finished

    def validate() -> None:  # it would need the other clients, and may change how training goes on
        if federation.joint_index > first:
            raise Finished

    first = federation.joint_index
    reopen_data(trainer, federation, fetcher)
    vars(loop.val_loop)["run"] = validate
    with Recorder(federation, clients, detailed, emit).recording(), suppress(StopIteration, Finished):
        while not loop.done:
            loop.advance(fetcher)
            loop.on_advance_end(fetcher)
            loop.on_iteration_done()
    federation.bank.put_away()  # which finds the values that are the last client's own


def keep_only(trainer: Trainer, clients: Sequence[int]) -> None:
    """Drop the minibatches of other clients before any user code sees them."""
    # Minibatches of plain tensors stay views of one gather, since their alignment can change the rounding.
    if not is_gathered(getattr(trainer.train_dataloader, "dataset", None)):
        strategy_of(trainer).federation.sampler.share_of = lambda cohort: cohort[np.isin(cohort, clients)]
    reorder(trainer, clients)


def reorder(trainer: Trainer, clients: Sequence[int]) -> None:
    """Let these clients take their turns, in this order."""

    def convert_and_reorder(convert: Any, batch: Any) -> Any:
        batch = convert(batch)
        if isinstance(batch, JointBatch):
            batch.separate()
            parts = {part.client: part for part in batch.parts}
            batch.parts = [parts[client] for client in clients if client in parts]
        return batch

    Patches().wrap(trainer.precision_plugin, "convert_input", convert_and_reorder)


def is_gathered(joint_dataset: Any) -> bool:
    """Whether loading runs no user code."""
    inner = unwrapped(getattr(joint_dataset, "data_of_user", None))
    return type(inner) is TensorDataset and joint_dataset.collate_of_user is default_collate


def leave_inherited_workers() -> None:
    """Let loaders start new workers, and neither use nor wait for those of the fit."""
    shut_down = _MultiProcessingDataLoaderIter._shutdown_workers

    def is_inherited(iterator: Any) -> bool:
        return any(worker._parent_pid != os.getpid() for worker in getattr(iterator, "_workers", ()))

    def get_iterator(loader: DataLoader[Any]) -> Any:
        return None if is_inherited(iterator := vars(loader).get("_iterator")) else iterator

    def set_iterator(loader: DataLoader[Any], iterator: Any) -> None:
        vars(loader)["_iterator"] = iterator

    def shut_down_own(iterator: Any) -> None:
        if not is_inherited(iterator):
            shut_down(iterator)
        elif vars(iterator).get("_worker_pids_set"):  # torch knows it by its address, which a new one may get
            iterator._worker_pids_set = False
            _remove_worker_pids(id(iterator))

    patches = Patches()
    patches.set(DataLoader, "_iterator", property(get_iterator, set_iterator))
    patches.set(_MultiProcessingDataLoaderIter, "_shutdown_workers", shut_down_own)


def reopen_data(trainer: Trainer, federation: Federation, fetcher: Any) -> None:
    """Read on from the current position, with new loader workers and no prefetched batches."""
    for feed in feeds_with_workers(federation):
        inherited.append(vars(feed.source).copy())
        feed.load_state_dict(feed.state_dict())
    if isinstance(trainer.train_dataloader, DataLoader):
        trainer.train_dataloader._iterator = None
    inherited.append(fetcher.combined_loader._iterator)
    fetched = fetcher.fetched
    with isolate_rng(include_cuda=False):
        iter(fetcher)
    fetcher.fetched = fetched


def feeds_with_workers(federation: Federation) -> list[Feed]:
    """The data sources that other processes read."""
    feeds = () if federation.sources is None else federation.sources.feeds.values()
    return [feed for feed in feeds if any(getattr(each, "num_workers", 0) for each in members_of(feed.source.loader))]
