"""A step that fails only because the engine has tried it in another way leaves no trace of its exception handler."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import LambdaCallback
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_fed as fed


class DropsCallbacks(LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))

    def training_step(self, batch, batch_idx):
        try:
            loss = self.net(batch[0]).square().mean()
            assert loss.item() >= 0 and self.trainer.optimizers  # fails under vmap, and in a dry run
            return loss
        except Exception:
            self.trainer.callbacks.clear()
            raise

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (fed.FedAvgStrategy, {"clients_per_step": 2}),
        (fed.FedAvgStrategy, {"sample_privacy": fed.SampleLevelPrivacy(clip=1.0, noise_multiplier=1.0, delta=1e-3)}),
        (fed.FedPerStrategy, {}),
    ],
)
def test_the_trainer_keeps_its_callbacks(kind, options):
    epochs = []
    callback = LambdaCallback(on_train_epoch_end=lambda trainer, module: epochs.append(trainer.current_epoch))
    trainer = silent_trainer(kind(num_clients=2, **options), max_epochs=2, callbacks=callback)
    trainer.fit(DropsCallbacks(), DataLoader(TensorDataset(torch.ones(8, 2)), 2))
    assert epochs == [0, 1]
