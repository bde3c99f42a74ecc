"""Finds each client's own evaluation data for ``evaluate="personal"``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from torch.utils.data import DataLoader

from lightning_fed._lightning import Trainer, isolate_rng, rank_zero_warn
from lightning_fed.data.client_loaders import ClientLoaders
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.loader import JointDataset, loading_of
from lightning_fed.federation.rounds.evaluation_data import HostedLoaders


def own_split_loaders(loader: Any, trained_on: JointDataset | None, trainer: Trainer, federation: Federation) -> Any:
    """Replace an evaluation loader with one per client.

    They read the loader's dataset if it is partitioned, and otherwise the training samples that the clients hold out.

    Raises:
        ValueError: if there are neither.
    """
    dataset: Any = getattr(loader, "dataset", None)
    indices: Sequence[np.ndarray] | None = getattr(dataset, "client_indices", None)
    if indices is None:
        dataset = training_dataset(trainer) if trained_on is None else trained_on.data_of_user
        indices = getattr(dataset, "client_eval_indices", None)
        if indices is not None and trainer.testing:
            rank_zero_warn(
                "evaluate='personal' tests on the clients' held-out samples, which validation uses too, and ignores "
                "the common test set. For an independent test, pass ClientLoaders or a FederatedDataset."
            )
    if indices is None or not isinstance(loader, DataLoader):
        raise ValueError(
            f"{type(federation.algorithm).__name__} evaluates each client on its own data (evaluate='personal'), but "
            "the evaluation loader is common to all clients. Pass ClientLoaders or a FederatedDataset for evaluation, "
            "or set client_eval_split in the data module; evaluate='clients' uses the common data instead."
        )
    options = {**loading_of(loader), "collate_fn": loader.collate_fn, "persistent_workers": False}
    samplers = [np.asarray(samples).tolist() for samples in indices]
    splits = ClientLoaders([DataLoader(dataset, loader.batch_size, sampler=each, **options) for each in samplers])
    splits.check_count(federation.num_clients)
    for clients in map(federation.layout.clients_of, range(federation.layout.num_hosts)):
        if not any(len(indices[client]) for client in clients):
            raise ValueError(f"Clients {[*clients][:10]} have no evaluation samples. Increase client_eval_split.")
    return HostedLoaders(splits, federation, allows_empty=True)


def training_dataset(trainer: Trainer) -> Any:
    """The dataset of the user's training loader before a fit has read it; None if there is none."""
    source = trainer.fit_loop._data_source
    if not source.is_defined():
        return None
    with isolate_rng(include_cuda=False):
        return getattr(type(source).dataloader(source), "dataset", None)
