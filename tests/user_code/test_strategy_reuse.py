"""Libraries such as darts build a new Trainer for each call, with the same strategy and new plugins."""

import torch
from federations import silent_trainer
from lightning.pytorch.plugins import TorchCheckpointIO
from module_zoo import FEATURES, Net
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import FedAvgStrategy


class CountingIO(TorchCheckpointIO):
    saved = 0

    def save_checkpoint(self, *args, **kwargs):
        self.saved += 1
        super().save_checkpoint(*args, **kwargs)


def test_each_trainer_saves_with_its_own_checkpoint_plugin(tmp_path):
    strategy, plugins, x = FedAvgStrategy(num_clients=2), [CountingIO(), CountingIO()], torch.randn(8, FEATURES)
    for number, plugin in enumerate(plugins):
        trainer = silent_trainer(strategy, max_epochs=1, plugins=[plugin])
        trainer.fit(Net(), DataLoader(TensorDataset(x, x[:, :1]), 4))
        trainer.save_checkpoint(tmp_path / f"{number}.ckpt", weights_only=True)
    assert [plugin.saved for plugin in plugins] == [1, 1]
