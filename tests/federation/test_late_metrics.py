"""Torchmetrics objects that are no submodules when a fit starts: hooks or steps create them, or a list holds them."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.demos.boring_classes import BoringModel
from torchmetrics import MeanMetric, Metric, SumMetric

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders


class CountsSamples(BoringModel):
    def training_step(self, batch, batch_idx):
        if not hasattr(self, "samples"):
            self.samples = SumMetric()
        self.samples.update(len(batch))
        self.log("samples", self.samples, on_step=False, on_epoch=True, metric_attribute="samples")
        return super().training_step(batch, batch_idx)


class Collects(Metric):
    def __init__(self):
        super().__init__()
        self.add_state("records", [])

    def update(self, value):
        self.records.append({"value": value})

    def compute(self):
        return len(self.records)


def count(folder, epochs, path=None, kind=CountsSamples):
    saves = [ModelCheckpoint(folder, "{step}", every_n_train_steps=1, save_top_k=-1)]
    options = {"max_epochs": epochs, "limit_val_batches": 0, "enable_checkpointing": True}
    trainer = silent_trainer(FedAvgStrategy(), callbacks=saves, **options)
    trainer.fit(kind(), ClientLoaders([torch.ones(n, 32) for n in (1, 3, 2)], batch_size=1), ckpt_path=path)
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


@pytest.mark.parametrize("by_hand", [False, True])
def test_a_metric_in_a_plain_dictionary_resumes(by_hand, tmp_path):
    class HoldsMetric(BoringModel):
        def setup(self, stage):
            self.metrics = {"train": [SumMetric()], "other": Collects()}
            self.metrics["other"].update(lambda: None)

        def on_load_checkpoint(self, checkpoint):
            if by_hand:
                self.metrics["train"][0].update(5)

        def on_train_batch_end(self, outputs, batch, batch_idx):
            self.metrics["train"][0].update(len(batch))

        def on_train_epoch_end(self):
            self.log("samples", self.metrics["train"][0].compute())

    assert count(tmp_path, 1, None, HoldsMetric) == count(tmp_path, 1, tmp_path / "step=2.ckpt", HoldsMetric) == 6


def test_a_metric_may_collect_unhashable_values(tmp_path):
    class Records(BoringModel):
        def setup(self, stage):
            self.records = Collects()

        def on_train_batch_end(self, *_):
            self.records.update(1)

        def on_train_epoch_end(self):
            self.log("samples", float(self.records.compute()))
            self.records.reset()

    assert count(tmp_path, 1, None, Records) == count(tmp_path, 1, tmp_path / "step=2.ckpt", Records) == 6


def scores(evaluate, hook, epochs):
    class Scores(BoringModel):
        def create(self, *_, **__):
            self.mean = MeanMetric()

        def validation_step(self, batch, batch_idx):
            if not hasattr(self, "mean"):
                self.create()
            self.mean.update(self(batch).square())
            self.log("logged", self.mean, metric_attribute="mean")

        def on_validation_epoch_end(self):
            self.log("computed", self.mean.compute())

    setattr(Scores, hook, Scores.create)
    torch.manual_seed(0)
    data = ClientLoaders([torch.randn(n, 32) for n in (2, 3)], batch_size=1)
    trainer = silent_trainer(FedAvgStrategy(evaluate=evaluate), max_epochs=epochs, num_sanity_val_steps=0)
    trainer.fit(Scores(), data, data if evaluate == "personal" else data.loader(0))
    return {name: value for name, value in trainer.callback_metrics.items() if not name.startswith("fed/")}


@pytest.mark.parametrize("evaluate", ["clients", "both", "personal"])
@pytest.mark.parametrize(("hook", "epochs"), [("on_validation_epoch_start", 2), ("unused", 1), ("unused", 2)])
def test_each_model_has_its_own_state_in_a_late_metric(evaluate, hook, epochs):
    torch.testing.assert_close(scores(evaluate, hook, epochs), scores(evaluate, "setup", epochs))
