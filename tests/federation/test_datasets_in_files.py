"""Ranks that share data are warned if their equally large datasets differ, and only then."""

import os
import warnings
from pathlib import Path

import numpy as np
import pytest
import torch
from datasets import Dataset as Table
from PIL import Image
from site_runs import Net, run_sites, trainer_of
from torch.utils.data import DataLoader, Dataset, WeightedRandomSampler, get_worker_info
from torchvision import transforms
from torchvision.datasets import ImageFolder

from lightning_fed import FedAvgStrategy
from lightning_fed.data import FederatedDataset
from lightning_fed.data.sample_checksums import are_different, columns_of, fields_of

SIZE = 12


def pixels(seed):
    return np.random.default_rng(seed).integers(256, size=(SIZE, 2, 2), dtype=np.uint8)


def images(folder, seed, augment):
    """The files have the same names and labels for all seeds."""
    for number, image in enumerate(pixels(seed)):
        (folder / str(number % 2)).mkdir(exist_ok=True)
        Image.fromarray(image).save(folder / str(number % 2) / f"{number}.png")
    steps = [transforms.Grayscale(), transforms.ToTensor(), torch.flatten, augment]
    return ImageFolder(folder, transforms.Compose(steps))


def unseeded_flip(x):
    return x.flip(0) if np.random.default_rng().random() < 0.5 else x


class Lazy(Dataset):
    """Opens its file on first use, and augments with a generator that differs between ranks."""

    def __init__(self, folder, seed):
        self.path, self.file, self.generator = folder / "samples.bin", None, np.random.default_rng()
        self.path.write_bytes(pixels(seed).tobytes())

    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        self.file = self.file or os.open(self.path, os.O_RDONLY)
        x = np.frombuffer(os.pread(self.file, 4, 4 * index), np.uint8) / 255 + self.generator.normal(size=4)
        return x.astype(np.float32), index % 2, str(self.path.parent), os.getpid()


class OnlyInWorkers(Lazy):
    def __getitem__(self, index):
        self.was_read_here = get_worker_info() is None
        return super().__getitem__(index)


class OwnHalf(Lazy):
    """Has the samples of this rank's client, and for the other client zeros or nothing."""

    client_indices = np.arange(SIZE).reshape(2, -1)

    def __getitem__(self, index):
        if index in self.client_indices[int(os.environ["RANK"])]:
            return super().__getitem__(index)
        return np.zeros(4, np.float32) if index else {}["absent"], index % 2


def table(folder, seed):
    return Table.from_dict({"x": (pixels(seed).reshape(SIZE, 4) / 255).tolist(), "y": [0, 1] * (SIZE // 2)})


def loader_of(dataset, **options):
    return DataLoader(dataset, batch_size=6, **options)


LOADERS = {
    "images": lambda *args: loader_of(images(*args, lambda x: x + torch.randn(4))),
    "unseeded augmentation": lambda *args: loader_of(images(*args, unseeded_flip)),
    "lazy": lambda *args: loader_of(Lazy(*args)),
    "workers": lambda *args: loader_of(OnlyInWorkers(*args), num_workers=1, multiprocessing_context="fork"),
    "sampler": lambda *args: loader_of(Lazy(*args), sampler=WeightedRandomSampler([1.0] * SIZE, SIZE)),
    "partition": lambda *args: loader_of(FederatedDataset(Lazy(*args), OwnHalf.client_indices)),
    "hugging face": lambda *args: loader_of(
        table(*args), collate_fn=lambda rows: [torch.tensor([row[name] for row in rows]) for name in "xy"]
    ),
}


def count_warnings(loader, **options):
    trainer = trainer_of(FedAvgStrategy(**options), epochs=1)
    with warnings.catch_warnings(record=True) as heard:
        warnings.simplefilter("always")
        trainer.fit(Net(), loader)
    assert not hasattr(loader.dataset, "was_read_here")
    return sum("different samples" in str(each.message) and "data='own'" in str(each.message) for each in heard)


def fit_each(site):
    def folder(name):
        Path(name).mkdir()
        return Path(name).absolute()

    found = {
        name: [count_warnings(make(folder(f"{name} {site} {k}"), seed)) for k, seed in enumerate([0, site])]
        for name, make in LOADERS.items()
    }
    return found, count_warnings(loader_of(OwnHalf(folder("half"), site)))


@pytest.mark.integration
def test_equally_large_datasets_warn_once_if_they_differ(tmp_path):
    for found, with_placeholders in run_sites((1, 1), tmp_path, fit_each):
        assert found == {name: [0, 1] for name in LOADERS}
        assert with_placeholders == 0


def fit_with_fault_tolerance(site):
    return [count_warnings(loader_of(Lazy(Path.cwd(), seed)), on_peer_loss="drop") for seed in (0, site)]


@pytest.mark.integration
def test_a_fault_tolerant_rank_compares_with_the_first(tmp_path):
    assert sorted(run_sites((1, 1), tmp_path, fit_with_fault_tolerance)) == [[0, 0], [0, 1]]


def differ(one, other):
    return are_different(*(columns_of([[fields_of(sample)] * 2 for sample in each], False) for each in (one, other)))


def test_rounding_and_locations_are_no_differences_but_texts_and_files_are(tmp_path):
    x = torch.randn(8, 1000)
    assert not differ(x, x * (1 + 1e-7)) and differ(x, x + 0.1)
    assert not differ(*([f"s3://{bucket}/{k}.png" for k in range(8)] for bucket in "ab"))
    assert differ(*([{"text": f"{word} {k}"} for k in range(8)] for word in ("cat", "dog")))
    paths = {name: [tmp_path / f"{name}{k}" for k in range(8)] for name in ("a", "copy", "b")}
    for name, files in paths.items():
        for k, file in enumerate(files):
            file.write_text(f"{name == 'b'} {k}")
    assert not differ(paths["a"], paths["copy"]) and differ(paths["a"], paths["b"])
