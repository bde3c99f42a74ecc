"""Objects that referred to each other before a checkpoint do so after resuming."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from marks import ignore_checkpoint_notices
from torch.utils.data import DataLoader
from torchmetrics import MetricCollection, SumMetric

from lightning_fed import FedAvgStrategy

pytestmark = ignore_checkpoint_notices


class Line(LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, x, batch_idx):
        return (self.layer(x) - 1).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def whole_and_resumed(make, folder, step):
    for path in (None, folder / f"step={step}.ckpt"):
        saving = ModelCheckpoint(folder, "{step}", every_n_train_steps=1, save_top_k=0 if path else -1)
        trainer = silent_trainer(
            FedAvgStrategy(num_clients=2), max_epochs=3, callbacks=[saving], enable_checkpointing=True
        )
        trainer.fit(module := make(), DataLoader(torch.ones(6, 1)), ckpt_path=path, weights_only=False)
        yield module


class Shrinking(torch.optim.lr_scheduler.ReduceLROnPlateau):
    def step(self, metric):
        for layer in self.held if isinstance(self.held, list) else [self.held]:
            for parameter in layer.parameters():
                parameter.data /= 2


class Scheduled(Line):
    def __init__(self, held):
        super().__init__()
        self.held = held

    def on_train_epoch_end(self):
        self.log("score", 1.0)

    def configure_optimizers(self):
        scheduler = Shrinking(optimizer := super().configure_optimizers())
        scheduler.held = {"module": self, "layer": self.layer, "list": [self.layer]}[self.held]
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "monitor": "score"}}


@pytest.mark.parametrize("held", ["module", "layer", "list"])
def test_a_scheduler_keeps_the_layers_of_the_module(held, tmp_path):
    whole, resumed = whole_and_resumed(lambda: Scheduled(held), tmp_path, 4)
    torch.testing.assert_close(resumed.state_dict(), whole.state_dict(), rtol=0, atol=0)


class Grouped(Line):
    def __init__(self):
        super().__init__()
        self.sums = MetricCollection(
            {"first": SumMetric(), "second": SumMetric()}, compute_groups=[["first", "second"]]
        )
        self.sums.reset()

    def training_step(self, x, batch_idx):
        self.sums.first.sum_value += len(x)
        for metric in (self.sums.first, self.sums.second):
            metric._update_count += 1
        return super().training_step(x, batch_idx)


def test_a_compute_group_shares_its_states_again(tmp_path):
    whole, resumed = whole_and_resumed(Grouped, tmp_path, 7)
    assert resumed.sums.second.sum_value == whole.sums.second.sum_value == 18
