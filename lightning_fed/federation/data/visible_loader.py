"""Lets user code iterate ``trainer.train_dataloader`` and get its own minibatches, while Lightning gets joint steps."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
from torch.utils.data import DataLoader, Subset

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed.federation.plan.loader import JointDataset, loading_of
from lightning_fed.federation.plan.sources.client_sources import PlanLoader


def show_minibatches(trainer: Trainer) -> None:
    """Replace the loader that the Trainer shows by one with the same attributes; Lightning iterates the original."""
    combined: Any = trainer.fit_loop._combined_loader
    loader = combined.flattened[0]
    if isinstance(loader, PlanLoader) or (type(loader) is DataLoader and isinstance(loader.dataset, JointDataset)):
        combined._iterables = object.__new__(VisibleSources if isinstance(loader, PlanLoader) else VisibleLoader)
        combined._iterables.__dict__ = vars(loader)


class VisibleLoader(DataLoader[Any]):
    """Yields one pass over the training samples of all clients."""

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        joint: Any = self.dataset
        plan: Any = self.sampler
        samples = Subset(joint.data_of_user, np.unique(np.concatenate(plan.shards)).tolist())
        batching = {"batch_size": self.batch_size, "shuffle": plan.work.shuffle, "drop_last": plan.work.drop_last}
        loading = {**loading_of(self), "persistent_workers": False}
        return pooled(DataLoader(samples, collate_fn=joint.collate_of_user, **batching, **loading))


class VisibleSources(PlanLoader):
    """Yields one pass over the iterated loaders of this rank's clients."""

    def __iter__(self) -> Iterator[Any]:
        return pooled(self.hosted_minibatches())


def pooled(minibatches: Iterable[Any]) -> Iterator[Any]:
    """Start a pass over the data of several clients."""
    rank_zero_warn(
        "Iterating trainer.train_dataloader pools the clients' data, which a real federation cannot do, and no privacy "
        "setting covers the result. Its len() is the number of Trainer steps per epoch, so count the minibatches "
        "yourself to average over them."
    )
    return iter(minibatches)
