"""A callback that logs what a forward hook has recorded shows one client's value, unless it runs per client."""

import time
import warnings

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import Callback, LightningModule
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders


class Line(LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch, batch_idx):
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


class InputMonitor(Callback):
    def on_fit_start(self, trainer, module):
        self.seen = {}
        module.layer.register_forward_hook(lambda layer, args, output: self.seen.update(value=args[0].mean().item()))

    def on_train_batch_end(self, trainer, module, *args):
        module.log_dict(self.seen)
        self.seen = {}


class PerClientMonitor(InputMonitor):
    runs_per_client = True


class Clock(Callback):
    def on_train_batch_start(self, *args):
        self.start = time.perf_counter()

    def on_train_batch_end(self, trainer, module, *args):
        module.log("start", self.start)
        module.log("value", 2.0)


@pytest.mark.parametrize(("kind", "value"), [(InputMonitor, 3), (PerClientMonitor, 2), (Clock, 2)])
def test_only_the_last_clients_value_gets_a_warning(kind, value):
    trainer = silent_trainer(FedAvgStrategy(), max_epochs=2, callbacks=[kind()])
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer.fit(Line(), ClientLoaders([DataLoader(torch.full((16, 1), x), 4) for x in (1.0, 3.0)]))
    assert trainer.callback_metrics["value"] == value
    assert sum("only the last client's value" in str(each.message) for each in caught) == (value == 3)
