"""SWA's scheduler returns in a resumed fit, even if a hook had discarded it."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint, StochasticWeightAveraging
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy


class Reconfigures(LightningModule):
    def __init__(self, epoch):
        super().__init__()
        self.epoch, self.weight = epoch, torch.nn.Parameter(torch.zeros(()))

    def training_step(self, x):
        return (self.weight - x).square().mean()

    def on_train_epoch_start(self):
        if self.current_epoch == self.epoch:
            self.trainer.strategy.setup_optimizers(self.trainer)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


@pytest.mark.parametrize(("epoch", "is_dropped"), [(0, False), (1, True)])
def test_it_warns_if_that_changes_the_result(epoch, is_dropped, tmp_path, recwarn):
    weights = []
    for path in (None, tmp_path / "epoch=1.ckpt"):
        saving = ModelCheckpoint(tmp_path, "{epoch}", save_top_k=0 if path else -1)
        callbacks = [StochasticWeightAveraging(0.01, swa_epoch_start=2, device=None), saving]
        options = {"max_epochs": 6, "callbacks": callbacks, "enable_checkpointing": True}
        trainer = silent_trainer(FedAvgStrategy(num_clients=2), **options)
        trainer.fit(module := Reconfigures(epoch), DataLoader(torch.ones(4)), ckpt_path=path)
        weights.append(module.weight.item())
    assert any("A hook had replaced" in str(each.message) for each in recwarn) == is_dropped
    assert (weights[0] != weights[1]) == is_dropped


def test_a_scheduler_without_a_state_resumes(tmp_path):
    class Stateless(torch.optim.lr_scheduler.ConstantLR):
        def state_dict(self):
            pass

        def load_state_dict(self, state):
            pass

    class Scheduled(Reconfigures):
        def configure_optimizers(self):
            return [optimizer := super().configure_optimizers()], [Stateless(optimizer, 1.0)]

    for epochs, path in ((1, None), (2, tmp_path / "1.ckpt")):
        trainer = silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=epochs)
        trainer.fit(Scheduled(None), DataLoader(torch.ones(4)), ckpt_path=path)
        trainer.save_checkpoint(tmp_path / f"{epochs}.ckpt")
    assert trainer.global_step == 4
