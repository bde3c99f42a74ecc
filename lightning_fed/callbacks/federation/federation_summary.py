"""The numbers behind a federation's pictures, in a file beside them: ``lightning-fed report`` draws its page from it.

Shapes: N = clients, K = classes.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from torch.utils.data import TensorDataset

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed.compat.storage.records import read_record, write_record
from lightning_fed.data import ClientDataModule, FederatedDataset, labels_of
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.partition import label_counts
from lightning_fed.topology import Topology

FILE = "federation.json"
# Beyond this, a drawing of the graph is a blot that takes longer than the round.
DRAWABLE_CLIENTS = 200


@dataclass
class FederationSummary:
    """Who holds what, who talks to whom, who trained when, and how clients differ in the end.

    Attributes:
        title: algorithm, data and number of clients.
        num_clients: N.
        samples: training samples of each client, ``[N]``.
        label_counts: those of each class, ``[N, K]``; None if the data do not tell their labels.
        edges: pairs of clients that talk to each other; None without a graph, or with too many clients to draw one.
        rounds: that are done.
        rounds_per_column: of ``participation``.
        participation: for each client a digit a column: 0, or the place from 1 in ``COLOURS`` of what it did. Empty if
            all have trained in all rounds, or if there are too many clients to record.
        staleness: how many arrivals at a server that does not wait were 0, 1, ... versions old.
        sent_bytes: of each client ``[N]``; ``server_bytes`` are the server's.
        client_metrics: by metric and client the value at the last validation; see ``Evaluation.of_clients``.
        seconds: that this fit took.
        client_ids: the ids of natural clients, ``[N]``; None if clients only have numbers.
        new_clients: how many clients, the last ones, are only evaluated and never train.
        held_out_metrics: like ``client_metrics``, by the ids that only the validation data has.
        matrices: with ``cross_evaluate``, the values by metric, id of the model and id of the data.
        is_private: whether the fit had differential privacy; False in the files of earlier releases.
    """

    title: str
    num_clients: int
    samples: list[int]
    label_counts: list[list[int]] | None = None
    edges: list[tuple[int, int]] | None = None
    rounds: int = 0
    rounds_per_column: int = 1
    participation: list[str] = field(default_factory=list)
    staleness: list[int] = field(default_factory=list)
    sent_bytes: list[int] = field(default_factory=list)
    server_bytes: int = 0
    client_metrics: dict[str, dict[str, float]] = field(default_factory=dict)
    seconds: float = 0.0
    client_ids: list[str] | None = None
    new_clients: int = 0
    held_out_metrics: dict[str, dict[str, float]] = field(default_factory=dict)
    matrices: dict[str, dict[str, dict[str, float]]] = field(default_factory=dict)
    is_private: bool = False

    def write(self, folder: Path) -> None:
        try:
            write_record(folder / FILE, asdict(self))
        except ValueError as error:  # a summary is no reason to stop training
            rank_zero_warn(f"the run summary could not be written: {error}")

    @classmethod
    def read(cls, path: Path) -> FederationSummary:
        return cls(**read_record(path))

    @classmethod
    def at_the_start(cls, trainer: Trainer, strategy: FederatedStrategy) -> FederationSummary:
        """What is known when training begins."""
        num_clients, dataset = strategy.num_clients, users_dataset(trainer)
        algorithm, data = type(strategy).__name__.removesuffix("Strategy"), data_name(trainer, dataset)
        counts, topology = known_label_counts(trainer, strategy, dataset), getattr(strategy, "topology", None)
        edges = None
        if isinstance(topology, Topology) and num_clients <= DRAWABLE_CLIENTS:
            edges = [(int(one), int(other)) for one, other in topology.union(num_clients).edges]
        return cls(
            title=f"{algorithm} on {data}, {num_clients} clients",
            num_clients=num_clients,
            samples=[*map(len, strategy.shards)],
            label_counts=None if counts is None else counts.tolist(),
            edges=edges,
            client_ids=strategy.federation.client_ids,
            new_clients=strategy.new_clients,
            is_private=strategy.federation.is_private,
        )


def users_dataset(trainer: Trainer) -> Any:
    """The data set whose samples are dealt to clients."""
    loader: Any = trainer.train_dataloader
    dataset = loader.dataset if hasattr(loader, "dataset") else loader.original
    dataset = getattr(dataset, "data_of_user", dataset)
    return dataset.dataset if isinstance(dataset, FederatedDataset) else dataset


def data_name(trainer: Trainer, dataset: Any) -> str:
    """What a reader calls the data: ``"cifar10"``, ``"Digits"``."""
    module = trainer.datamodule  # type: ignore[attr-defined]
    if type(module) is ClientDataModule and isinstance(module._given[0], (str, Path)):
        return Path(module._given[0]).name
    if module is None or type(module) is ClientDataModule:
        return type(dataset).__name__
    return module.name or type(module).__name__.removesuffix("DataModule")


def known_label_counts(trainer: Trainer, strategy: FederatedStrategy, dataset: Any) -> np.ndarray | None:
    """Training samples of each client and class, int64 ``[N, K]``; None if nobody knows the labels without a search."""
    if not all(isinstance(shard, np.ndarray) for shard in strategy.shards):  # the clients have no common dataset
        return None
    try:
        counts = getattr(trainer.datamodule, "label_counts", None)  # type: ignore[attr-defined]
        if counts is not None:
            return np.asarray(counts)
        if not isinstance(dataset, TensorDataset) and not hasattr(dataset, "targets"):
            return None  # labels_of would read every sample
        labels = labels_of(dataset)
        return label_counts(strategy.shards, labels, int(labels.max()) + 1)
    except ValueError:  # no labels, or no classes: a regression, a language model
        return None
