"""Strategies whose pickles are stored for each release.

With the release on ``PYTHONPATH``, run in ``tests``: ``python -c "import pickled_strategies as p; p.record('NAME')"``.
"""

import lzma
import pickle
import tempfile
from pathlib import Path

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_fed as fed
from lightning_fed.compression import TopK

FOLDER = Path(__file__).parent / "compat" / "pickles"


class Damped(fed.FedAvgStrategy):
    def __init__(self, *args, factor=0.5, **options):
        super().__init__(*args, **options)
        self.factor = factor

    def server_step(self, *args):
        before = self.x.clone()
        super().server_step(*args)
        self.x.lerp_(before, self.factor)


def changed():
    strategy = Damped(2, num_clients=4, seed=3)
    strategy.factor, strategy.local_epochs = 0.25, 2
    return strategy


STRATEGIES = {
    "fedavg": lambda: fed.FedAvgStrategy(num_clients=4, cohort_size=2, mu=0.1, clock=fed.VirtualClock(), seed=1),
    "fedvarp": lambda: fed.FedVARPStrategy(num_clients=4, cohort_size=2),
    "fedproto": lambda: fed.FedProtoStrategy(num_clients=4),
    "heterofl": lambda: fed.HeteroFLStrategy(num_clients=4),
    "choco": lambda: fed.ChocoStrategy(num_clients=4, compressor=TopK(0.5)),
    "dfedsam": lambda: fed.DFedSAMStrategy(num_clients=4),
    "private": lambda: fed.FedAvgStrategy(
        num_clients=4, sample_privacy=fed.SampleLevelPrivacy(noise_multiplier=1.0, clip=1.0, delta=1e-5, secret_seed=0)
    ),
    "changed": changed,
}


class Classifier(LightningModule):
    def __init__(self, strategy=None):
        super().__init__()
        self.save_hyperparameters(logger=False)
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(2, 4), nn.ReLU(), nn.Linear(4, 2))

    def training_step(self, batch, batch_idx):
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def fit(strategy, module=None):
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = Trainer(strategy=strategy, accelerator="cpu", max_epochs=1, enable_model_summary=False, **quiet)
    data = TensorDataset(torch.linspace(-1, 1, 64).view(32, 2), torch.arange(32) % 2)
    trainer.fit(module or Classifier(), DataLoader(data, 4))
    return trainer


def record(release):
    stored = {name: pickle.dumps(make()) for name, make in STRATEGIES.items()}
    stored |= {f"used {name}": pickle.dumps(fit(STRATEGIES[name]()).strategy) for name in ("fedavg", "fedvarp")}
    with tempfile.TemporaryDirectory() as folder:
        fit("auto", Classifier(STRATEGIES["fedavg"]())).save_checkpoint(path := Path(folder, "a.ckpt"), True)
        stored["checkpoint"] = path.read_bytes()
    (FOLDER / f"{release}.pkl.xz").write_bytes(lzma.compress(pickle.dumps(stored)))
