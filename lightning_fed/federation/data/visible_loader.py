"""Lets user code iterate ``trainer.train_dataloader`` and get its own minibatches, while Lightning gets joint steps."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from math import inf
from typing import Any, SupportsIndex

import numpy as np
from torch.utils.data import DataLoader, Subset

from lightning_fed._lightning import CombinedLoader, Trainer, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.data.client_loaders import ClientLoaders
from lightning_fed.federation.plan.loader import JointDataset, loading_of
from lightning_fed.federation.plan.sources.client_sources import PlanLoader


def show_minibatches(trainer: Trainer, length: Callable[[float], float], patches: Patches) -> None:
    """Replace each loader that the Trainer shows by one with the same attributes; Lightning iterates the original."""
    loop: Any = trainer.fit_loop

    def show() -> None:
        combined = loop._combined_loader
        loader = combined._joint_loader = combined.flattened[0]
        if isinstance(loader, PlanLoader) or (type(loader) is DataLoader and isinstance(loader.dataset, JointDataset)):
            is_collection = isinstance(getattr(loader, "original", None), CombinedLoader)
            kind = VisibleCollection if is_collection else VisibleSources
            visible: Any = object.__new__(kind if isinstance(loader, PlanLoader) else VisibleLoader)
            visible.__dict__, visible._length, combined._iterables = vars(loader), length, visible

    def after_loading(load_states: Callable[[], None]) -> None:
        load_states()
        show()

    def run_epoch(run: Callable[..., None], *args: Any) -> None:
        """Undo what hooks have put in the place of the loader of joint steps: it would bypass the clients' plan."""
        combined = loop._combined_loader
        if getattr(combined, "_joint_loader", combined.flattened[0]) is not combined.flattened[0]:
            combined.flattened = [combined._joint_loader]
            show()
            rank_zero_warn(
                "A hook has replaced the loader inside the Trainer, which is ignored: clients go on with the original. "
                "Return the new loader from train_dataloader instead."
            )
        if (original := getattr(combined.flattened[0], "_original", None)) is not None:
            follow_changes(original, combined.flattened[0])
        run(*args)

    patches.wrap(loop, "_load_combined_loader_states", after_loading)
    patches.wrap(loop.epoch_loop, "run", run_epoch)


def follow_changes(original: DataLoader[Any], joint: Any) -> None:
    """A hook may have changed the user's loader, from which that of joint steps was made."""
    if original.collate_fn is not joint.dataset.collate_of_user:
        joint.dataset.replace_collate_of_user(original.collate_fn)
    if (size := getattr(original.batch_sampler, "batch_size", None)) != joint.batch_size:
        rank_zero_warn(
            f"The training loader's batch size has changed to {size}, but clients keep {joint.batch_size}. Return a "
            "new loader from train_dataloader, with reload_dataloaders_every_n_epochs=1."
        )


class OfEpoch:
    """A loader with the length of the current epoch, if that depends on its cohorts."""

    __slots__ = ("__dict__", "_length")
    _length: Callable[[float], float]

    def __len__(self) -> int:
        try:
            length = self._length(super().__len__())  # type: ignore[misc]
        except TypeError:
            if (length := self._length(inf)) == inf:
                raise
        return int(length)


class VisibleDataset(JointDataset):
    """Shares the attributes of a ``JointDataset``, and is an instance of the user's class too."""

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self.data_of_user)

    def __repr__(self) -> str:
        return repr(self.data_of_user)

    def __str__(self) -> str:
        return str(self.data_of_user)

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        return object.__new__, (JointDataset,), vars(self)


class VisibleLoader(OfEpoch, DataLoader[Any]):
    """Yields one pass over the training samples of all clients."""

    @property
    def dataset(self) -> JointDataset:  # type: ignore[override]
        visible = object.__new__(VisibleDataset)
        object.__setattr__(visible, "__dict__", vars(vars(self)["dataset"]))
        return visible

    @property
    def collate_fn(self) -> Any:
        """The user's, and not that of joint steps."""
        return self.dataset.collate_of_user

    @collate_fn.setter
    def collate_fn(self, collate: Any) -> None:
        if type(vars(self)["dataset"]) is not JointDataset:
            raise ValueError("With sample_privacy, collate_fn cannot be replaced. Change its attributes instead.")
        self.dataset.replace_collate_of_user(collate)
        vars(self)["_original"].collate_fn = collate

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        joint: Any = self.dataset
        plan: Any = self.sampler
        samples = Subset(joint.data_of_user, np.unique(np.concatenate(plan.shards)).tolist())
        batching = {"batch_size": self.batch_size, "shuffle": plan.work.shuffle, "drop_last": plan.work.drop_last}
        loading = {**loading_of(self), "persistent_workers": False}
        return pooled(DataLoader(samples, collate_fn=joint.collate_of_user, **batching, **loading))


class VisibleSources(OfEpoch, PlanLoader):
    """Yields one pass over the iterated loaders of this rank's clients, and stands for the user's loader of each."""

    def __getattr__(self, name: str) -> Any:
        is_shown = name.startswith("_") or hasattr(self.original, name) or not self._are_listed()
        return super().__getattr__(name) if is_shown else getattr(self._of_user(), name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("_") or not hasattr(loaders := self._of_user(), name):
            object.__setattr__(self, name, value)
        else:
            setattr(loaders, name, value)
        if name == "collate_fn" and isinstance(self.original, DataLoader):  # clients may have copies of that loader
            for feed in self._sources.feeds.values():
                feed.source.loader.collate_fn = value

    def _are_listed(self) -> bool:
        return isinstance(self.original, ClientLoaders) and not callable(self.original.clients)

    def _of_user(self) -> Any:
        from lightning_fed.data.each_client import EachClient

        if not self._are_listed():
            return self.original
        loaders = [*map(self.original.loader, range(self.original.num_clients))]
        if self.original.loader_options:  # these are new loaders around the same datasets
            loaders += [feed.source.loader for feed in self._sources.feeds.values()]
        return EachClient(loaders)

    def __iter__(self) -> Iterator[Any]:
        if len(self._plan.clients) < len(self._sources.batches):
            rank_zero_warn(
                "trainer.train_dataloader yields only the data of this rank's clients, so ranks differ in what they "
                "derive from it, such as a normalization. Combine the result over ranks, or compute it before the fit."
            )
        return pooled(self.hosted_minibatches())


class VisibleCollection(VisibleSources):
    """Also stands for the user's dictionary or list of loaders, which plain Lightning shows."""

    def __getattr__(self, name: str) -> Any:
        is_of_mapping = name in ("keys", "values", "items", "get")
        return getattr(self.original.iterables, name) if is_of_mapping else super().__getattr__(name)

    def __getitem__(self, key: Any) -> Any:
        return self.original.iterables[key]

    def __len__(self) -> int:
        rank_zero_warn(
            "len(trainer.train_dataloader) is the number of Trainer steps per epoch, while plain Lightning would count "
            "the loaders in this collection. For the steps in both, use trainer.num_training_batches."
        )
        return super().__len__()


def pooled(minibatches: Iterable[Any]) -> Iterator[Any]:
    """Start a pass over the data of several clients."""
    rank_zero_warn(
        "Iterating trainer.train_dataloader pools the clients' data, which a real federation cannot do, and no privacy "
        "setting covers the result. Its len() is the number of Trainer steps per epoch, so a loop of that length "
        "omits data, and an average must count the minibatches itself."
    )
    return iter(minibatches)
