"""Loaders may yield tensor subclasses that carry attributes and restrict their operations."""

import pytest
import torch
from data_sources import Recorder, fit, weights
from federations import silent_trainer
from lightning.pytorch.demos.boring_classes import BoringModel

from lightning_fed import DFedSAMStrategy, FedAvgStrategy


class Labelled(torch.Tensor):
    def reshape(self, *shape):
        raise ValueError("the labels would not match")

    def clone(self):
        return self.labelled(super().clone())

    def to(self, *args, **kwargs):
        return self.labelled(super().to(*args, **kwargs))

    def labelled(self, result):
        result.label = self.label  # results of other operations have none
        return result


class Batches:
    """It has no length, so its minibatches are counted and kept."""

    def __init__(self, kind):
        self.kind = kind

    def __iter__(self):
        for batch in torch.arange(8.0).split(2):
            batch = batch.as_subclass(self.kind)
            batch.label = "x"
            yield batch


class ReadsLabels(Recorder):
    last = next(iter(Batches(Labelled)))

    def training_step(self, batch, batch_idx):
        assert type(batch) is Labelled and batch.label == self.last.label == "x"
        self.last, self.unlabelled = batch, batch + 1
        return super().training_step(batch.as_subclass(torch.Tensor), batch_idx)


@pytest.mark.parametrize("strategy", [FedAvgStrategy, DFedSAMStrategy])
def test_a_stream_of_labelled_tensors_trains_like_one_of_plain_tensors(strategy):
    trainer = silent_trainer(strategy(num_clients=2), max_epochs=2)
    trainer.seen = {0: {}, 1: {}}
    trainer.fit(ReadsLabels(), Batches(Labelled))
    assert weights(trainer) == weights(fit(strategy(num_clients=2), Batches(torch.Tensor)))


def test_resuming_does_not_call_a_subclass_that_has_lost_its_attributes(tmp_path):
    class Keeps(BoringModel):
        def training_step(self, batch, batch_idx):
            self.unlabelled = batch.as_subclass(Labelled) + 1
            return super().training_step(batch, batch_idx)

    def trained(epochs, ckpt_path=None):
        torch.manual_seed(0)
        trainer = silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=epochs, limit_val_batches=0)
        trainer.fit(Keeps(), ckpt_path=ckpt_path)
        return trainer

    trained(1).save_checkpoint(tmp_path / "first.ckpt")
    resumed, whole = trained(2, tmp_path / "first.ckpt"), trained(2)
    torch.testing.assert_close(resumed.lightning_module.state_dict(), whole.lightning_module.state_dict())
