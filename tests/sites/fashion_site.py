"""The train.py of test_firewalls.py: a model and loaders for the guide's code, which the test writes to fit.py."""

import json
import os
import runpy
import time
from pathlib import Path

import torch
from lightning.pytorch import LightningModule, seed_everything
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class Classifier(LightningModule):
    """Records its rounds, and waits before a round for as long as the file ``hold-ROUND`` exists."""

    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(784, 32), nn.ReLU(), nn.Linear(32, 10))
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


def loader(split):
    return DataLoader(TensorDataset(*torch.load(f"{split}.pt")), batch_size=20, shuffle=split == "train")


if __name__ == "__main__":
    seed_everything(0)
    model = Classifier()
    given = {"model": model, "train_loader": loader("train"), "val_loader": loader("val")}
    trainer = runpy.run_path("fit.py", given)["trainer"]
    result = {
        "weights": nn.utils.parameters_to_vector(model.parameters()).tolist(),
        "metrics": {name: float(value) for name, value in trainer.callback_metrics.items()},
        "loaded_epoch": model.loaded_epoch,
        "trained": sorted(model.trained),
    }
    Path(f"result-{os.environ['RANK']}.json").write_text(json.dumps(result))
