"""The losses that ``DiffusionMonitor`` reports for a resumed round include the steps before the checkpoint."""

import numpy as np
import torch
from federations import silent_trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from marks import ignore_checkpoint_notices
from small_denoisers import coloured, unet_config
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import FedAvgStrategy
from lightning_fed.callbacks import DiffusionMonitor
from lightning_fed.data import FederatedDataset
from lightning_fed.modules.diffusion import DiffusionTraining

pytestmark = ignore_checkpoint_notices


def loss_curves(folder, resume=None):
    """Fit one round of two steps, with a checkpoint after each."""
    torch.manual_seed(0)
    network = unet_config(block_out_channels=[8], down_block_types=["DownBlock2D"], up_block_types=["UpBlock2D"])
    data = FederatedDataset(TensorDataset(coloured(8).tensors[0]), np.split(np.arange(8), 2))
    strategy, monitor = FedAvgStrategy(num_clients=2), DiffusionMonitor(bins=2, plots=False)
    callbacks = [monitor, ModelCheckpoint(folder, "{step}", save_top_k=-1, every_n_train_steps=1)]
    trainer = silent_trainer(strategy, max_epochs=1, callbacks=callbacks, enable_checkpointing=True)
    trainer.fit(DiffusionTraining(network), DataLoader(data, 2), ckpt_path=resume)
    return monitor.curves


def test_resuming_within_a_round_keeps_the_loss_curves(tmp_path):
    whole = loss_curves(tmp_path)
    assert whole
    assert loss_curves(tmp_path, resume=tmp_path / "step=1.ckpt") == whole
