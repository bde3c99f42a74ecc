"""A fit that has failed between two steps resumes with the step counts, logs and validations of one that has not."""

import os
import signal

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import Callback, OnExceptionCheckpoint
from lightning.pytorch.loggers import Logger
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders


class Rows(Logger):
    name, version = "rows", 0

    def __init__(self):
        super().__init__()
        self.rows = []

    def log_hyperparams(self, *args, **kwargs):
        pass

    def log_metrics(self, metrics, step=None):
        self.rows += [(step, name, value) for name, value in metrics.items() if name.endswith("loss")]


class Scheduled(LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(()))

    def training_step(self, x):
        self.log("loss", loss := (self.weight - x).square().mean() / (1 + self.trainer.fit_loop.total_batch_idx))
        return loss

    def validation_step(self, x):
        self.log("val_loss", self.weight)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


class Fails(Callback):
    def __init__(self, step=None, where=None):
        self.step, self.where = step, where

    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        if self.where == "start" and trainer.fit_loop.total_batch_idx == self.step:
            raise ArithmeticError

    def on_train_batch_end(self, trainer, *args):
        if self.where == "signal" and trainer.fit_loop.total_batch_idx == self.step:
            os.kill(os.getpid(), signal.SIGTERM)

    def on_train_start(self, trainer, module):
        def load():
            if self.where == "data" and trainer.fit_loop.total_batch_idx + 1 == self.step:
                raise ArithmeticError
            return fetch()

        def transfer(batch, *args, **kwargs):
            shown = to_device(batch, *args, **kwargs)
            if self.where == "transfer" and trainer.training and trainer.fit_loop.total_batch_idx + 1 == self.step:
                raise ArithmeticError
            return shown

        to_device, trainer.strategy.batch_to_device = trainer.strategy.batch_to_device, transfer
        loader = trainer.fit_loop._data_fetcher
        fetch = type(loader).__next__.__get__(loader)
        loader.__class__ = type("Failing", (type(loader),), {"__next__": lambda _: load()})


def fit(folder, logger, options, failure=(), path=None):
    callbacks = [Fails(*failure), OnExceptionCheckpoint(folder, "failed")]
    options = {**options, "logger": logger, "log_every_n_steps": 1, "enable_checkpointing": True}
    trainer = silent_trainer(FedAvgStrategy(), max_epochs=3, callbacks=callbacks, default_root_dir=folder, **options)
    data = ClientLoaders([torch.arange(4.0), torch.ones(3)], batch_size=1)
    trainer.fit(module := Scheduled(), data, DataLoader(torch.ones(1)), ckpt_path=path)
    rows = [*dict.fromkeys(logger.rows)]  # after a signal before a validation, the step's row is written again
    return module.weight.item(), trainer.fit_loop.total_batch_idx, rows


@pytest.mark.parametrize("options", [{}, {"val_check_interval": 2}, {"accumulate_grad_batches": 2}], ids=str)
@pytest.mark.parametrize("step", [0, 1, 3, 4, 6])
@pytest.mark.parametrize("where", ["start", "data", "transfer", "signal"])
def test_a_failure_between_steps(where, step, options, tmp_path):
    whole = fit(tmp_path / "whole", Rows(), options)
    with pytest.raises((ArithmeticError, SystemExit)):
        fit(tmp_path, logger := Rows(), options, (step, where))
    assert fit(tmp_path, logger, options, path=tmp_path / "failed.ckpt") == whole
