"""The program of every site. It reads ./data, writes ./checkpoints, and resumes when it is started again.

lightning-fed launch --sites 1,1,1 --site 0 --port 29400 -- python train.py fedavg
lightning-fed launch --sites 1,1,1 --site 1 --store HOST_OF_SITE_0:29400 -- python train.py fedavg
lightning-fed launch --sites 1,1,1 --site 2 --store HOST_OF_SITE_0:29400 -- python train.py fedavg
"""

import sys
from functools import partial

import torch
from lightning.pytorch import LightningModule, Trainer, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import DFedSAMStrategy, EControlStrategy, FedAvgStrategy, MoDeSTStrategy, newest_complete_checkpoint
from lightning_fed.compression import TopK

STRATEGIES = {
    "fedavg": FedAvgStrategy,
    "dfedsam": DFedSAMStrategy,
    "modest": partial(MoDeSTStrategy, sample_size=2),
    "econtrol": partial(EControlStrategy, TopK(0.1)),
}


class Classifier(LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(64, 32, bias=False), nn.BatchNorm1d(32), nn.Tanh(), nn.Linear(32, 10))

    def training_step(self, batch, batch_idx):
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def validation_step(self, batch, batch_idx):
        self.log("val/acc", (self.net(batch[0]).argmax(1) == batch[1]).float().mean())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def loader(folder, split):
    return DataLoader(TensorDataset(*torch.load(f"{folder}/{split}.pt")), batch_size=32, shuffle=split == "train")


def fit(strategy, train_loader, val_loader, folder):
    seed_everything(0, verbose=False)
    model, checkpoints = Classifier(), ModelCheckpoint(folder, save_last=True)
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = Trainer(strategy=strategy, max_epochs=5, accelerator="cpu", callbacks=[checkpoints], **quiet)
    trainer.fit(model, train_loader, val_loader, ckpt_path=newest_complete_checkpoint(folder))
    return trainer


if __name__ == "__main__":
    for name in sys.argv[1:] or STRATEGIES:
        fit(STRATEGIES[name](data="own"), loader("data", "train"), loader("data", "val"), f"checkpoints/{name}")
