"""Lets user code iterate ``trainer.train_dataloader`` and get its own minibatches, while Lightning gets joint steps."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
from torch.utils.data import DataLoader, Subset

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed.federation.plan.loader import JointDataset, loading_of
from lightning_fed.federation.plan.sources.client_sources import PlanLoader


def show_minibatches(trainer: Trainer) -> None:
    """Replace the loader that the Trainer shows by one with the same attributes; Lightning iterates the original."""
    combined: Any = trainer.fit_loop._combined_loader
    loader = vars(combined).setdefault("_joint_loader", combined.flattened[0])
    if isinstance(loader, PlanLoader) or (type(loader) is DataLoader and isinstance(loader.dataset, JointDataset)):
        combined._iterables = object.__new__(VisibleSources if isinstance(loader, PlanLoader) else VisibleLoader)
        combined._iterables.__dict__ = vars(loader)


def keep_loader(trainer: Trainer, run_epoch: Callable[..., None], *args: Any) -> None:
    """Undo what hooks have put in the place of the loader of joint steps, since it would bypass the clients' plan."""
    show_minibatches(trainer)  # a hook may have reloaded it
    combined: Any = trainer.fit_loop._combined_loader
    if combined.flattened[0] is not combined._joint_loader:
        combined.flattened = [combined._joint_loader]
        show_minibatches(trainer)
        rank_zero_warn(
            "A hook has replaced the loader inside the Trainer, which is ignored: clients go on with the original. "
            "Return the new loader from train_dataloader instead."
        )
    run_epoch(*args)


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
