"""Sites as real processes that share only a store, and a small problem that each of them has its own part of."""

import os
from pathlib import Path

import torch
from elastic_ranks import ElasticRanks
from lightning.pytorch import LightningModule, Trainer, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import StrategyRegistry
from lora_networks import with_lora
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed.federation.launch.environment import SITES_VARIABLE

SAMPLES = (12, 20, 36)
SMALL = {
    "diloco": {"local_steps": 2},
    "ferret": {"num_bases": 8},
    "modest": {"sample_size": 2},
    "fedbuff": {"buffer_size": 2},
    "fedcompass": {"min_steps": 1, "max_steps": 2},
}


class Sites(ElasticRanks):
    """Each rank calls ``function(site, *args)`` in its site's own folder; ``sizes`` are the ranks of each site."""

    def __init__(self, sizes, folder, function, *args, declared=True, absent=()):
        super().__init__(sum(sizes), at_site, sizes, str(folder), declared, function, args)
        self.sizes, self.absent = sizes, set(absent)

    def _start(self, rank):
        if rank not in self.absent:
            super()._start(rank)

    def join_late(self, rank):
        self.absent.remove(rank)
        self._start(rank)
        self._release(rank)


def run_sites(sizes, folder, function, *args, **options):
    """The result of each rank, in order."""
    with Sites(sizes, folder, function, *args, **options) as sites:
        return [result for _, result in sorted(sites.results().items())]


def at_site(sizes, folder, declared, function, args):
    rank = int(os.environ["RANK"])
    site = next(site for site in range(len(sizes)) if rank < sum(sizes[: site + 1]))
    os.environ.update(GROUP_RANK=str(site), LOCAL_RANK=str(rank - sum(sizes[:site])), LOCAL_WORLD_SIZE=str(sizes[site]))
    os.environ.update({SITES_VARIABLE: ",".join(map(str, sizes))} if declared else {})
    own = Path(folder) / f"site{site}"
    own.mkdir(exist_ok=True)
    os.chdir(own)
    return function(site, *args)


def error_of(function, *args, **kwargs):
    """The exception that a call raises, as a text; empty if it raises none."""
    try:
        function(*args, **kwargs)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return ""


class Net(LightningModule):
    """The same on every rank."""

    def __init__(self, norm=False, dropout=0.0, width=6, lr=0.1, momentum=0.0):
        super().__init__()
        seed_everything(0, verbose=False)
        layers = [nn.Linear(4, width), *([nn.BatchNorm1d(width)] if norm else []), nn.Tanh(), nn.Dropout(dropout)]
        self.body, self.head, self.lr, self.momentum = nn.Sequential(*layers), nn.Linear(width, 3), lr, momentum

    def forward(self, features):
        return self.head(self.body(features))

    def training_step(self, batch, batch_idx):
        loss = cross_entropy(self(batch[0]), batch[1])
        self.log("train/loss", loss, on_step=False, on_epoch=True)
        return loss

    def validation_step(self, batch, batch_idx):
        self.log("val/loss", cross_entropy(self(batch[0]), batch[1]))

    def test_step(self, batch, batch_idx):
        self.log("test/loss", cross_entropy(self(batch[0]), batch[1]))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.lr, momentum=self.momentum)


def samples_of(site, split=0):
    generator = torch.Generator().manual_seed(10 * split + site)
    features = torch.randn(SAMPLES[site] // (1 + split), 4, generator=generator) + site / 2
    return TensorDataset(features, (features[:, 0] + features[:, 1] > site).long())


def training_loader(site, batch_size=4):
    return DataLoader(samples_of(site), batch_size=batch_size, shuffle=True)


def validation_loader(site):
    return DataLoader(samples_of(site, split=1), batch_size=4)


def named(name, **options):
    """A registered strategy, with settings that suit three small clients."""
    entry = StrategyRegistry[name]
    return with_lora(entry["strategy"](**{**entry["init_params"], **SMALL.get(name, {}), **options}))


def trainer_of(strategy, epochs=2, callbacks=(), **settings):
    """A quiet Trainer; it need not know how many ranks its site has."""
    quiet = dict(logger=False, enable_progress_bar=False, enable_model_summary=False, num_sanity_val_steps=0)
    quiet["enable_checkpointing"] = any(isinstance(callback, ModelCheckpoint) for callback in callbacks)
    settings = {"accelerator": "cpu", "devices": 1, **quiet, **settings}
    return Trainer(strategy=strategy, max_epochs=epochs, callbacks=list(callbacks), **settings)


def weights_of(module):
    """As lists: a tensor cannot be received from a process that has ended."""
    return {name: value.double().flatten().tolist() for name, value in module.state_dict().items()}


def distance(one, other):
    """The largest difference, without BatchNorm's counts of batches, which are each site's own."""
    assert one.keys() == other.keys()
    names = [name for name in one if not name.endswith("num_batches_tracked")]
    return max(abs(a - b) for name in names for a, b in zip(one[name], other[name], strict=True))


def metrics_of(trainer):
    return {name: float(value) for name, value in trainer.callback_metrics.items()}
