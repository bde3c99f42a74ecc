"""Resuming from a checkpoint at the end of a validation that has reset a metric."""

import warnings

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from module_zoo import FEATURES, Net
from ranks import run_ranks
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import SumMetric

from lightning_fed import FedAvgStrategy

DATA = DataLoader(TensorDataset(torch.ones(8, FEATURES), torch.ones(8, 1)))


class InList(list):
    update, reset = list.append, list.clear

    def compute(self):
        return len(self)


class Counts(Net):
    """Records the training samples since the last reset."""

    def __init__(self, reset, kind):
        super().__init__()
        self.samples, self.reset, self.record = kind(), reset, (seen := []).append
        self.seen = lambda: seen

    def training_step(self, batch, batch_idx):
        self.samples.update(1)
        return super().training_step(batch, batch_idx)

    def validation_step(self, batch, batch_idx):
        pass

    def on_validation_epoch_end(self):
        self.record(int(self.samples.compute()))
        if self.reset == "by hand":
            self.samples.reset()
        elif self.reset == "by logging":
            self.log("samples", self.samples)

    def on_validation_end(self):
        if self.reset == "late":
            self.samples.reset()


def fits(reset, folder, interval=1.0, devices=1, kind=SumMetric):
    """The records of a whole and a resumed fit, and whether there was a warning."""
    records = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for checkpoint in (None, folder / f"step={2 if interval == 2 else 4}.ckpt"):
            saves = ModelCheckpoint(folder, "{step}", save_top_k=-1, save_on_train_epoch_end=False)
            settings = dict(max_epochs=2, num_sanity_val_steps=0, val_check_interval=interval, callbacks=[saves])
            trainer = silent_trainer(FedAvgStrategy(num_clients=2), devices, enable_checkpointing=True, **settings)
            trainer.fit(module := Counts(reset, kind), DATA, DATA, ckpt_path=checkpoint)
            records.append(module.seen())
    return *records, any("has reset or changed ['samples']" in str(each.message) for each in caught)


@pytest.mark.parametrize("reset", ["by hand", "by logging"])
@pytest.mark.parametrize(("interval", "counts"), [(1.0, [8, 8]), (2, [4, 4, 4, 4])])
def test_the_reset_lasts(reset, interval, counts, tmp_path):
    assert fits(reset, tmp_path, interval) == (counts, counts[1:], False)


def test_a_metric_that_is_not_reset_goes_on(tmp_path):
    assert fits(None, tmp_path, 2) == ([4, 8, 12, 16], [8, 12, 16], False)


def test_the_reset_of_a_list_lasts(tmp_path):
    assert fits("by hand", tmp_path, kind=InList) == ([8, 8], [8], False)


@pytest.mark.parametrize("kind", [SumMetric, InList])
def test_a_reset_after_the_checkpoint_warns(kind, tmp_path):
    assert fits("late", tmp_path, kind=kind)[2]


@pytest.mark.integration
def test_on_two_ranks(tmp_path):
    assert run_ranks(2, fits, "by hand", tmp_path, 1.0, 2) == [([8, 8], [8], False)] * 2
