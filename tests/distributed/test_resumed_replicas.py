"""Each rank of a client resumes with its own logs, outputs, buffers and attributes."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from ranks import run_ranks
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import SumMetric

from lightning_fed import FedAvgStrategy

pytestmark = pytest.mark.integration

VALUES = torch.arange(16.0).square()  # of the only client; their sum is 1240


class Sums(LightningModule):
    def __init__(self):
        super().__init__()
        self.layer, self.total, self.outputs, self.previous = torch.nn.Linear(1, 1), SumMetric(), [], 0.0
        self.register_buffer("largest", torch.zeros(()))

    def training_step(self, batch, batch_idx):
        (values,) = batch
        self.total.update(values)
        self.outputs += values.tolist()
        self.log("mean", values.mean(), on_step=False, on_epoch=True, batch_size=len(values))
        self.log("state", self.previous + self.largest, on_step=False, on_epoch=True, batch_size=len(values))
        self.previous = float(values[0])
        self.largest.copy_(values.max())
        return self.layer(values[:, None]).mean()

    def on_train_epoch_end(self):
        outputs = sum(self.trainer.strategy.federation.ranks.gather_plain(sum(self.outputs)))
        self.results = [float(self.total.compute()), outputs, float(self.trainer.callback_metrics["mean"])]

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1e-3)


def fit(replicas, folder, resumes=False):
    data = DataLoader(TensorDataset(VALUES), 4 // replicas)
    saver = ModelCheckpoint(folder, "{step}", every_n_train_steps=2, save_top_k=0 if resumes else -1)
    trainer = silent_trainer(
        FedAvgStrategy(ranks_per_client=replicas), replicas, max_epochs=1, enable_checkpointing=True, callbacks=[saver]
    )
    trainer.fit(module := Sums(), data, ckpt_path=f"{folder}/step=2.ckpt" if resumes else None)
    return module.results, float(trainer.callback_metrics["state"])


def test_two_replicas_resume_within_an_epoch_on_two_and_on_one(tmp_path):
    whole = run_ranks(2, fit, 2, str(tmp_path))
    assert whole[0][0] == [1240, 1240, 77.5]
    assert run_ranks(2, fit, 2, str(tmp_path), True) == whole
    assert fit(1, str(tmp_path), True)[0] == [1240, 1240, 77.5]


def test_an_added_replica_does_not_count_the_saved_steps_again(tmp_path):
    fit(1, str(tmp_path))
    assert [results for results, _ in run_ranks(2, fit, 2, str(tmp_path), True)] == [[1240, 1240, 77.5]] * 2
