"""A resumed fit calls train_dataloader before the hooks that had changed its settings."""

import warnings

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningDataModule, LightningModule
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy


class Mean(LightningModule):
    def __init__(self):
        super().__init__()
        self.weight, self.size = torch.nn.Parameter(torch.zeros(())), (1, 1)

    def training_step(self, x, batch_idx):
        return (self.weight - x).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

    def train_dataloader(self):
        return DataLoader(torch.ones(4) * self.size[0])


class Resized(LightningDataModule):
    size = (1, 1)
    train_dataloader = Mean.train_dataloader


class Saved(Resized):
    def state_dict(self):
        return {"size": self.size}

    def load_state_dict(self, state):
        self.size = state["size"]


class Derived(Resized):
    def train_dataloader(self):
        self.size = (1 + self.trainer.current_epoch,) * 2
        return super().train_dataloader()


def resize(trainer, module):
    (trainer.datamodule or module).size = (2 + trainer.current_epoch,) * 2


def fit(folder, data, hook, path=None):
    callbacks = [LambdaCallback(**{hook: resize})]
    for name, options in (("{epoch}", {}), ("{step}", {"every_n_train_steps": 1})):
        callbacks.append(ModelCheckpoint(folder, name, save_top_k=0 if path else -1, **options))
    options = {"max_epochs": 3, "reload_dataloaders_every_n_epochs": 1, "enable_checkpointing": True}
    trainer = silent_trainer(FedAvgStrategy(num_clients=2), callbacks=callbacks, **options)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer.fit(module := Mean(), datamodule=data and data(), ckpt_path=path and folder / f"{path}.ckpt")
    return module.weight.item(), any("['size'] of" in str(each.message) for each in caught)


@pytest.mark.parametrize("hook", ["on_train_epoch_start", "on_train_epoch_end"])
@pytest.mark.parametrize("data", [None, Resized])
@pytest.mark.parametrize("path", ["epoch=0", "epoch=1", "step=3"])
def test_a_lost_setting_gets_a_warning(data, hook, path, tmp_path):
    whole, has_warned = fit(tmp_path, data, hook)
    resumed, warns = fit(tmp_path, data, hook, path)
    assert resumed != whole and warns and not has_warned


@pytest.mark.parametrize(
    ("data", "path"), [(Resized, "step=1"), (Resized, "step=2"), (Saved, "epoch=1"), (Derived, "epoch=1")]
)
@pytest.mark.parametrize("hook", ["on_train_epoch_start", "on_train_epoch_end"])
def test_an_exact_resume_gets_none(data, hook, path, tmp_path):
    assert fit(tmp_path, data, hook) == fit(tmp_path, data, hook, path)
