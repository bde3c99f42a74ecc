"""Natural clients are numbered by id, but a run that began with an earlier release keeps its numbering by size."""

from __future__ import annotations

from typing import Any

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.data.client_loaders import ClientLoaders
from lightning_fed.data.federated_dataset import FederatedDataset
from lightning_fed.federation.plan.sources.loaders import members_of


def can_renumber(dataset: Any) -> bool:
    """Whether a dataset has natural clients whose order by id is not their order by size."""
    return hasattr(dataset, "number_by_size") and dataset.by_size is not None


def apply_numbering(loader: Any, by_size: bool) -> None:
    """Put the natural clients of a training loader in the order of this run."""
    for dataset in (getattr(member, "dataset", None) for member in members_of(loader)):
        if dataset is not None and can_renumber(dataset):
            dataset.number_by_size(by_size)
            if by_size:
                rank_zero_warn(
                    "This run began with an earlier release, so its natural clients stay numbered by size and not by "
                    "id. Pass order='size' to the partitioner to get the same numbers in other programs."
                )


def ids_of(data: Any) -> list[str] | None:
    """The client ids of a dataset or of ``ClientLoaders``, as text; None if there are none."""
    ids = data.client_ids if isinstance(data, (ClientLoaders, FederatedDataset)) else None
    return None if ids is None else [*map(str, ids)]


def client_ids_of(loader: Any) -> list[str] | None:
    """The same for a training loader."""
    return next(filter(None, (ids_of(getattr(member, "dataset", member)) for member in members_of(loader))), None)


def check_files(strategy: object, num_clients: int, ids: list[str] | None) -> None:
    """Compare the ids in a strategy's graph file, trace and clock tables with those of the data's clients."""
    if ids is not None and len(ids) == num_clients:  # another count has its own error
        for part in (getattr(strategy, name, None) for name in ("topology", "availability", "clock")):
            if part is not None and hasattr(part, "check_ids"):
                part.check_ids(ids)


def require_unplanned(dataset: Any) -> None:
    """Raise a ValueError if rounds were planned for clients in id order before such a run's checkpoint was read."""
    if can_renumber(dataset):
        raise ValueError(
            "The checkpoint numbers natural clients by size, but the training data were requested before it was read, "
            "for example by estimated_stepping_batches in setup. Pass order='size' to ByAttribute or ByColumn."
        )
