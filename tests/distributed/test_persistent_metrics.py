"""A persistent torchmetrics object goes on with the parts of all ranks after resuming."""

import pytest
import torch
from federations import silent_trainer
from module_zoo import FEATURES, Net
from ranks import run_ranks
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import CatMetric, MaxMetric, SumMetric

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders

pytestmark = pytest.mark.integration


class Counts(Net):
    def __init__(self):
        super().__init__()
        self.total, self.sizes, self.largest = SumMetric(), CatMetric(), MaxMetric()
        for metric in (self.total, self.sizes, self.largest):
            metric.persistent(True)

    def training_step(self, batch, batch_idx):
        for metric in (self.total, self.sizes, self.largest):
            metric.update(len(batch[0]))
        return super().training_step(batch, batch_idx)

    def on_train_epoch_end(self):
        self.results = [float(self.total.compute()), float(self.sizes.compute().sum()), float(self.largest.compute())]


def fit(devices, epochs, path, resumes):
    data = ClientLoaders([DataLoader(TensorDataset(torch.ones(n, FEATURES), torch.ones(n, 1)), 4) for n in (12, 3)])
    trainer = silent_trainer(FedAvgStrategy(), devices, max_epochs=epochs)
    trainer.fit(module := Counts(), data, ckpt_path=path if resumes else None)
    if not resumes:
        trainer.save_checkpoint(path)
    return module.results


def test_it_resumes_on_as_many_ranks_and_on_fewer(tmp_path):
    assert run_ranks(2, fit, 2, 2, path := str(tmp_path / "second.ckpt"), False) == [[30, 30, 4]] * 2
    assert run_ranks(2, fit, 2, 3, path, True) == [[45, 45, 4]] * 2
    assert fit(1, 3, path, True) == [45, 45, 4]


def test_an_added_rank_does_not_count_the_saved_total_again(tmp_path):
    assert fit(1, 2, path := str(tmp_path / "second.ckpt"), False) == [30, 30, 4]
    assert run_ranks(2, fit, 2, 3, path, True) == [[45, 45, 4]] * 2
