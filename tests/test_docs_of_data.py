"""The examples of docs/guides/data.md make federations that train; what they would download is made here."""

from __future__ import annotations

import string
from pathlib import Path
from typing import Any

import datasets
import numpy as np
import pytest
import torch
from documentation import ROOT, example, execute
from federations import Classifier, samples, silent_trainer
from lightning.pytorch import LightningModule
from PIL import Image
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientDataModule
from lightning_fed.modules import CharacterModel, ImageClassifier

pytestmark = pytest.mark.integration

PAGE = ROOT / "docs/guides/data.md"
ROWS = 600


def run(name: str, **given: Any) -> dict[str, Any]:
    return execute(PAGE, example(PAGE, name), **given)


def trains(module: LightningModule, data: ClientDataModule) -> None:
    trainer = silent_trainer(FedAvgStrategy(num_clients=data.num_clients, local_steps=1), max_epochs=1)
    trainer.fit(module, data)
    assert trainer.strategy.round >= 1 and torch.isfinite(trainer.callback_metrics["val/loss"])


def test_tensors() -> None:
    inputs, labels = samples(400).tensors
    names = run("tensors", inputs=inputs, labels=labels, val_inputs=inputs[:40], val_labels=labels[:40])
    trainer = silent_trainer(FedAvgStrategy(num_clients=10), max_epochs=1)
    trainer.fit(Classifier(norm=False), names["data"])
    assert trainer.strategy.round == 1 and sum(map(len, trainer.strategy.shards)) == 400


def test_a_loader_that_knows_its_clients() -> None:
    loader = run("loader", train=samples(400), client_indices=np.arange(400).reshape(10, 40))["loader"]
    strategy = FedAvgStrategy(num_clients=10)
    silent_trainer(strategy, max_epochs=1, limit_val_batches=0).fit(Classifier(norm=False), loader)
    assert strategy.round == 1 and [len(shard) for shard in strategy.shards] == [40] * 10


def test_one_dataset_or_loader_per_client() -> None:
    names = run("own", datasets=[samples(10), samples(40)])
    for name in ("from_datasets", "from_loaders", "from_function"):
        strategy = FedAvgStrategy(num_clients=2)
        silent_trainer(strategy, max_epochs=1).fit(Classifier(norm=False), names[name])
        assert strategy.round == 1 and [len(shard) for shard in strategy.shards] == [10, 40]


def test_a_stream(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self) -> Any:
            return iter(samples(64))

    monkeypatch.chdir(tmp_path)
    page = PAGE.with_name("loaders.md")
    names = execute(page, example(page, "stream"), module=Classifier(norm=False), stream=Stream())
    assert names["trainer"].strategy.round == 4


def test_small_groups_come_more_often() -> None:
    train = samples(100)
    sites = ["Ulm"] * 90 + ["Riga"] * 10
    drawn = list(run("temperature", train=train, sites=sites)["loader"].sampler)
    assert sum(sample >= 90 for sample in drawn) == pytest.approx(100 * 10**0.2 / (90**0.2 + 10**0.2), abs=1)


def test_batches_that_grow(in_tmp_path: Path) -> None:
    page = ROOT / "docs/extras/optimizers.md"
    trainer = execute(page, example(page, "batch_size"))["trainer"]
    trainer.fit(Classifier(), DataLoader(samples(200), 8))
    assert 1 < trainer.accumulate_grad_batches <= 512 // 8


def test_a_huggingface_table() -> None:
    inputs, labels = samples(100).tensors
    hospitals = ["Ulm", "Bern", "Graz", "Riga", "Oslo"] * 20
    names = run("huggingface", features=inputs.numpy(), classes=labels.numpy(), hospitals=hospitals)
    batch = next(iter(names["data"].train_dataloader()))
    assert batch["x"].dtype == torch.float32 and batch["y"].dtype == torch.int64
    shards = names["data"].train_dataset.client_indices
    held = [set(names["parts"]["train"].select(shard)["hospital"]) for shard in shards]
    assert sorted(map(len, held)) == [1, 1, 1, 2] and len(set.union(*held)) == 5


def test_a_folder_of_images(in_tmp_path: Path) -> None:
    Path("my_images").mkdir()
    for number in range(6):
        Image.new("RGB", (40, 50), (40 * number, 0, 0)).save(f"my_images/{number}.jpg")
    images, _ = next(iter(run("images")["data"].train_dataloader()))
    assert images.shape == (6, 3, 32, 32)


def pictures(size: int, mode: str) -> list[Image.Image]:
    return [Image.new(mode, (size, size), number % 256) for number in range(ROWS)]


def published(name: str, split: str) -> datasets.Dataset:
    """A small table with the columns of the one that has this name, and as many clients as the page asks for."""
    assert split == "train"
    numbers = np.arange(ROWS)
    columns: dict[str, dict[str, Any]] = {
        "flwrlabs/femnist": {
            "image": pictures(28, "L"),
            "writer_id": [f"f{number % 100:04}_14" for number in numbers],
            "hsf_id": numbers % 8,
            "character": numbers % 62,
        },
        "flwrlabs/shakespeare": {
            "character_id": [f"PLAY_{number % 100}" for number in numbers],
            "x": [(string.ascii_lowercase * 4)[:80]] * ROWS,
            "y": ["c"] * ROWS,
        },
        "uoft-cs/cifar100": {
            "img": pictures(32, "RGB"),
            "fine_label": numbers % 100,
            "coarse_label": numbers % 20,
        },
    }
    return datasets.Dataset.from_dict(columns[name])


def test_natural_clients_train_as_soon_as_their_data_are_there(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(datasets, "load_dataset", published)
    names = run("online")
    trains(ImageClassifier(num_classes=62), names["femnist"])
    trains(ImageClassifier(num_classes=100, in_channels=3), names["cifar100"])
    trains(CharacterModel(), names["shakespeare"])
