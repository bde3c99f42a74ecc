"""The first rank writes the optimizers' settings, also while only other ranks' clients still change them."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint, OnExceptionCheckpoint
from ranks import run_ranks

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders


class Decaying(LightningModule):
    def __init__(self, when):
        super().__init__()
        self.when, self.weight = when, torch.nn.Parameter(torch.zeros(()))
        self.bias = torch.nn.Parameter(torch.zeros(()))

    def decay(self):
        self.trainer.optimizers[0].param_groups[0]["lr"] *= 0.5

    def training_step(self, x, batch_idx):
        if self.when == "step":
            self.decay()
        if self.when == "freeze" and self.global_step == 1:
            self.bias.requires_grad_(False)
        return (self.weight + self.bias - x).square().mean()

    def on_train_batch_end(self, *args):
        if self.when == "hook" or (self.when == "last" and self.trainer.is_last_batch):
            self.decay()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def fit(when, folder, path=None, max_steps=-1):
    saving = ModelCheckpoint(folder, "{step}", every_n_train_steps=1, save_top_k=0 if path or max_steps > 0 else -1)
    options = {"max_epochs": 2, "max_steps": max_steps, "callbacks": [saving], "enable_checkpointing": True}
    trainer = silent_trainer(FedAvgStrategy(), devices=2, **options)
    trainer.fit(module := Decaying(when), ClientLoaders([torch.ones(1), torch.ones(4)], batch_size=1), ckpt_path=path)
    if max_steps > 0:
        trainer.save_checkpoint(folder / "stopped.ckpt")
    return module.weight.item()


def interrupt(trainer, *_):
    if trainer.global_step == 3:
        raise ArithmeticError


def save_interrupted(when, folder):
    callbacks = [LambdaCallback(on_train_batch_end=interrupt), OnExceptionCheckpoint(folder, "exception")]
    trainer = silent_trainer(FedAvgStrategy(), devices=2, max_epochs=2, callbacks=callbacks, enable_checkpointing=True)
    with pytest.raises(ArithmeticError):
        trainer.fit(Decaying(when), ClientLoaders([torch.ones(1), torch.ones(4)], batch_size=1))
    trainer.save_checkpoint(folder / "later.ckpt")


def weights(folder):
    found = {}
    for when in ("step", "hook", "last", "freeze"):
        whole = fit(when, own := folder / when)
        fit(when, own, max_steps=2)
        save_interrupted(when, own)
        names = "step=1", "step=2", "step=3", "stopped", "exception", "later"
        found |= {(when, name): fit(when, own, own / f"{name}.ckpt") - whole for name in names}
    return found


@pytest.mark.integration
def test_a_checkpoint_has_the_settings_of_the_rank_that_goes_on(tmp_path):
    assert not {key: error for key, error in run_ranks(2, weights, tmp_path)[0].items() if error}
