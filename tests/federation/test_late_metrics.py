"""A torchmetrics object that a step creates does not yet exist when a fit resumes."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.demos.boring_classes import BoringModel
from torchmetrics import SumMetric

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders


class CountsSamples(BoringModel):
    def training_step(self, batch, batch_idx):
        if not hasattr(self, "samples"):
            self.samples = SumMetric()
        self.samples.update(len(batch))
        self.log("samples", self.samples, on_step=False, on_epoch=True, metric_attribute="samples")
        return super().training_step(batch, batch_idx)


def count(folder, epochs, path=None):
    saves = [ModelCheckpoint(folder, "{step}", every_n_train_steps=1, save_top_k=-1)]
    options = {"max_epochs": epochs, "limit_val_batches": 0, "enable_checkpointing": True}
    trainer = silent_trainer(FedAvgStrategy(), callbacks=saves, **options)
    trainer.fit(CountsSamples(), ClientLoaders([torch.ones(n, 32) for n in (1, 3, 2)], batch_size=1), ckpt_path=path)
    return trainer.callback_metrics["samples"]


@pytest.mark.parametrize(("step", "epochs"), [(1, 1), (2, 1), (2, 2), (3, 2)])
def test_it_covers_the_whole_resumed_epoch(step, epochs, tmp_path, recwarn):
    assert count(tmp_path, epochs) == count(tmp_path, epochs, tmp_path / f"step={step}.ckpt") == 6
    assert any("lacks 'samples'" in str(each.message) for each in recwarn) == (step == 3)


def test_a_state_without_a_reduction_restarts_with_a_warning(tmp_path, monkeypatch):
    add = SumMetric.add_state
    monkeypatch.setattr(SumMetric, "add_state", lambda self, name, default, **_: add(self, name, default))
    assert count(tmp_path, 1) == 6
    with pytest.warns(UserWarning, match="lacks the steps before the checkpoint"):
        assert count(tmp_path, 1, tmp_path / "step=2.ckpt") == 1
