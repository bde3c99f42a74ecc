"""The train.py of test_firewalls.py: a model and loaders for the guide's code, which the test writes to fit.py."""

import json
import os
import runpy
import time
from functools import partial
from pathlib import Path

import torch
from lightning.pytorch import LightningModule, Trainer, seed_everything
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import DFedSAMStrategy, DiLoCoStrategy, EControlStrategy, FedAvgStrategy, MoDeSTStrategy

MARK = 1001.625
STRATEGIES = {
    "fedavg": FedAvgStrategy,
    "dfedsam": DFedSAMStrategy,
    "modest": partial(MoDeSTStrategy, sample_size=2),
    "econtrol": EControlStrategy,
    "diloco": partial(DiLoCoStrategy, local_steps=5),
}


class Classifier(LightningModule):
    """Records its rounds, and waits before a round for as long as the file ``hold-ROUND`` exists."""

    def __init__(self):
        super().__init__()
        seed_everything(0, verbose=False)
        self.net = nn.Sequential(nn.Linear(784, 32), nn.Tanh(), nn.Linear(32, 10))
        self.mark = nn.Parameter(torch.full((64,), MARK))  # sent in every round, and never trained
        self.loaded_epoch, self.trained = None, set()

    def on_load_checkpoint(self, checkpoint):
        self.loaded_epoch = checkpoint["epoch"]

    def on_train_epoch_start(self):
        Path(f"at-{self.current_epoch}-{self.trainer.local_rank}").touch()
        while Path(f"hold-{self.current_epoch}").exists():
            time.sleep(0.05)

    def training_step(self, batch, batch_idx):
        self.trained.add(self.current_epoch)
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def validation_step(self, batch, batch_idx):
        self.log("val/acc", (self.net(batch[0]).argmax(1) == batch[1]).float().mean())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def loader(split, folder=Path(), ranks=1):
    return DataLoader(TensorDataset(*torch.load(folder / f"{split}.pt")), 20 * ranks, shuffle=split == "train")


def weights_of(model):
    return nn.utils.parameters_to_vector(model.net.parameters()).tolist()


def fit(strategy, train_loader):
    model = Classifier()
    Trainer(strategy=strategy, max_epochs=2, accelerator="cpu", barebones=True).fit(model, train_loader)
    return weights_of(model)


if __name__ == "__main__":
    model = Classifier()
    given = {"model": model, "train_loader": loader("train"), "val_loader": loader("val")}
    trainer = runpy.run_path("fit.py", given)["trainer"]
    result = {
        "user": os.geteuid(),
        "weights": weights_of(model),
        "metrics": {name: float(value) for name, value in trainer.callback_metrics.items()},
        "loaded_epoch": model.loaded_epoch,
        "trained": sorted(model.trained),
    }
    for case in os.environ.get("FURTHER_FITS", "").split():
        name, on_peer_loss = case.split("/")
        result[case] = fit(STRATEGIES[name](data="own", on_peer_loss=on_peer_loss, ping_timeout=60), loader("train"))
    Path(f"result-{os.environ['RANK']}.json").write_text(json.dumps(result))
