"""Layers stay frozen or unfrozen, as fine-tuning has left them, when the run is resumed."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import seed_everything
from lightning.pytorch.callbacks import BaseFinetuning
from lightning.pytorch.demos.boring_classes import BoringModel, RandomDataset
from torch import nn
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy
from lightning_fed.compat.storage import StoredFederation
from lightning_fed.compat.storage.format_2 import FromFormat2


class Model(BoringModel):
    validation_step = val_dataloader = None

    def __init__(self):
        super().__init__()
        self.layer = nn.Sequential(nn.BatchNorm1d(32), self.layer)

    def configure_optimizers(self):
        return torch.optim.SGD(self.layer[1].parameters(), lr=0.1)


class UnfreezeNorm(BaseFinetuning):
    def freeze_before_training(self, module):
        self.freeze(module.layer[0], train_bn=False)

    def finetune_function(self, module, epoch, optimizer):
        if epoch == 1:
            self.unfreeze_and_add_param_group(module.layer[0], optimizer)


def fit(epochs, ckpt_path=None):
    seed_everything(0, verbose=False)
    trainer = silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=epochs, callbacks=[UnfreezeNorm()])
    trainer.fit(Model(), DataLoader(RandomDataset(32, 16), 4), ckpt_path=ckpt_path)
    return trainer


def test_batch_norm_statistics_keep_updating(tmp_path):
    fit(2).save_checkpoint(tmp_path / "last.ckpt")
    resumed, whole = (fit(3, path).lightning_module.state_dict() for path in (tmp_path / "last.ckpt", None))
    assert whole["layer.0.num_batches_tracked"] == 4
    torch.testing.assert_close(resumed, whole, rtol=0, atol=0)


@pytest.mark.parametrize("frozen_from", [0, 1])
def test_frozen_batch_norm_statistics_stay_frozen(frozen_from, tmp_path):
    class Freezes(Model):
        def on_train_epoch_start(self):
            if self.current_epoch == frozen_from:
                BaseFinetuning.freeze(self.layer[0], train_bn=False)

    def run(epochs, ckpt_path=None):
        trainer = silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=epochs)
        trainer.fit(Freezes(), DataLoader(data, 4), ckpt_path=ckpt_path)
        return trainer

    data = RandomDataset(32, 8)
    stopped = run(2)
    stopped.save_checkpoint(tmp_path / "last.ckpt")
    before, after = (each.lightning_module.layer[0] for each in (stopped, run(3, tmp_path / "last.ckpt")))
    assert after.num_batches_tracked == frozen_from
    torch.testing.assert_close(after.state_dict(), before.state_dict(), rtol=0, atol=0)


def test_format_2_infers_which_statistics_were_unfrozen(tmp_path):
    module = nn.Sequential(nn.BatchNorm1d(2), nn.BatchNorm1d(2), nn.BatchNorm1d(2, track_running_stats=False))
    BaseFinetuning.freeze(module, train_bn=False)
    header = {"layers": {"rows": [(name, [2]) for name, _ in module.named_parameters()]}, "frozen": ["0.weight"]}
    header["settings"] = {}
    FromFormat2().federation(StoredFederation(tmp_path, header, {"algorithm.pt": {}}, {}, module, None))
    assert header["track_running_stats"] == {"1": True}


def test_a_layer_that_a_hook_has_frozen_stays_frozen(tmp_path):
    class Freezes(BoringModel):
        validation_step = val_dataloader = None

        def on_train_epoch_end(self):
            if self.current_epoch == 0:
                self.layer.bias.requires_grad_(False)

    def run(epochs, ckpt_path=None):
        seed_everything(0, verbose=False)
        trainer = silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=epochs)
        trainer.fit(Freezes(), DataLoader(RandomDataset(32, 16), 4), ckpt_path=ckpt_path)
        return trainer

    run(2).save_checkpoint(tmp_path / "last.ckpt")
    resumed, whole = (run(3, path).lightning_module for path in (tmp_path / "last.ckpt", None))
    assert not resumed.layer.bias.requires_grad
    torch.testing.assert_close(resumed.state_dict(), whole.state_dict(), rtol=0, atol=0)
