"""The images of MNIST that a package ships."""

from __future__ import annotations

import pytest
import torch

from lightning_fed.data import MNIST5kDataModule


@pytest.mark.integration
def test_every_class_is_there_and_clients_share_the_training_images() -> None:
    data = MNIST5kDataModule(num_clients=10)
    assert [len(part) for part in data.datasets[:3]] == [4000, 500, 500]
    assert data.label_counts.shape == (10, 10) and data.label_counts.sum() == 4000
    image, label = data.train_dataset[0]
    assert image.shape == (1, 28, 28) and 0 <= image.min() < image.max() == 1 and label.dtype == torch.int64
    counts = sum(torch.bincount(part.tensors[1], minlength=10) for part in data.datasets[:3])
    assert counts.tolist() == [500] * 10
