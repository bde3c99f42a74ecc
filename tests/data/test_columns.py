"""Data with columns: those of HuggingFace, and samples that are mappings."""

from __future__ import annotations

from typing import Any

import datasets
import numpy as np
import pytest
import torch
from federations import CLASSES, FEATURES, samples, silent_trainer
from lightning.pytorch import LightningModule
from torch import Tensor, nn
from torch.utils.data import Subset

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientDataModule, labels_of
from lightning_fed.data.labels import column_of
from lightning_fed.partition import IID, ByColumn, Dirichlet

WRITERS = ["ada", "ben", "cem", "ada", "dov", "ben"]


def table(size: int = 60) -> datasets.Dataset:
    features, labels = samples(size).tensors
    writers = [WRITERS[number % len(WRITERS)] for number in range(size)]
    return datasets.Dataset.from_dict({"x": features.numpy(), "kind": labels.numpy(), "writer": writers})


def as_list(columns: datasets.Dataset) -> list[dict[str, Any]]:
    """The same as a plain list of samples."""
    return [columns[number] for number in range(len(columns))]


class ByName(LightningModule):
    """A module that takes its inputs by the names of columns."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Linear(FEATURES, CLASSES)

    def training_step(self, batch: dict[str, Tensor], batch_idx: int) -> Tensor:
        return nn.functional.cross_entropy(self.net(batch["x"]), batch["kind"])

    def validation_step(self, batch: dict[str, Tensor], batch_idx: int) -> None:
        accuracy = (self.net(batch["x"]).argmax(dim=1) == batch["kind"]).float().mean()
        self.log("val/acc", accuracy, batch_size=len(batch["kind"]))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.5)


def only_numbers(rows: list[dict[str, Any]]) -> dict[str, Tensor]:
    """A collate function, at the top of a file so that worker processes find it."""
    return {name: torch.tensor([row[name] for row in rows]) for name in ("x", "kind")}


@pytest.mark.parametrize("num_workers", [0, 1])
def test_clients_train_on_the_splits_of_a_dataset_dict(num_workers: int) -> None:
    parts = datasets.DatasetDict({"train": table(300), "validation": table(40)})
    settings: dict[str, Any] = {"num_clients": 4, "partitioner": ByColumn("writer"), "num_workers": num_workers}
    federated = []
    for data in (
        ClientDataModule(*parts.with_format("torch").values(), **settings),
        ClientDataModule(*parts.values(), collate_fn=only_numbers, **settings),
    ):
        torch.manual_seed(0)
        module, trainer = ByName(), silent_trainer(FedAvgStrategy(num_clients=4), max_epochs=4)
        trainer.fit(module, data)
        assert trainer.callback_metrics["val/acc"] > 0.6
        for shard in trainer.strategy.shards:
            assert len({WRITERS[sample % len(WRITERS)] for sample in shard}) == 1
        federated.append(module.net.weight)
    assert torch.equal(*federated)


@pytest.mark.parametrize("convert", [lambda table: table, as_list, lambda table: table.with_format("torch")])
def test_columns_are_read_by_name(convert: Any) -> None:
    data = convert(table())
    assert column_of(data, "writer").tolist() == WRITERS * 10
    assert column_of(Subset(data, [4, 1]), "writer").tolist() == ["dov", "ben"]
    by_class = ClientDataModule(data, num_clients=2, partitioner=Dirichlet(), labels="kind")
    np.testing.assert_array_equal(by_class.labels, samples(60).tensors[1])
    assert by_class.label_counts.shape == (2, CLASSES)


def test_labels_are_found_without_opening_the_rest() -> None:
    unreadable = datasets.Dataset.from_dict({"image": [{"bytes": b"no image", "path": None}] * 3, "label": [2, 0, 1]})
    data = unreadable.cast_column("image", datasets.Image())
    assert labels_of(data).tolist() == [2, 0, 1]
    assert labels_of(data.rename_column("label", "labels")).tolist() == [2, 0, 1]


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: {"partitioner": ByColumn("author")}, "no column 'author': name one of x, kind, writer"),
        (lambda: {"partitioner": Dirichlet()}, "no column 'label': name one of x, kind, writer"),
        (lambda: {"partitioner": Dirichlet(), "labels": "class"}, "no column 'class': name one of x, kind, writer"),
        (
            lambda: {"train": table(3), "partitioner": Dirichlet(), "labels": "writer"},  # no word occurs twice
            "column 'writer': .* one integer per sample",
        ),
        (lambda: {"partitioner": ByColumn("x")}, "column 'x' holds a list per sample"),
        (lambda: {"partitioner": ByColumn("kind")}, "column 'kind' has 4 different values, too few for num_clients=5"),
        (lambda: {"train": samples(9), "partitioner": ByColumn("x")}, "TensorDataset has no column 'x': its samples"),
        (lambda: {"train": datasets.DatasetDict({"a": table(), "b": table()})}, "DatasetDict .* pass one of a, b"),
        (
            lambda: {"train": datasets.Dataset.from_dict({"who": ["a", None]}), "partitioner": ByColumn("who")},
            "column 'who' has no value in 1 of 2 samples",
        ),
    ],
)
def test_what_is_no_column_is_refused(make: Any, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        ClientDataModule(**{"train": table(), "num_clients": 5, "partitioner": IID(), **make()}).setup("fit")
