"""Small runs that each storage format has saved, and the script that records them in ``tests/stored/``.

To record a format, run this file with the release that writes it::

    git archive RELEASE lightning_fed | tar -x -C TREE
    PYTHONPATH=TREE python tests/stored_runs.py FORMAT [NAME ...]

Format 1 is commit 9fc7b35, format 2 is commit 4a2a8ab. Each run stores one checkpoint from the middle of training and
the outcome of the uninterrupted run. With names, only these runs are recorded and the rest of the archive is kept.
"""

import os
import shutil
import sys
import tarfile
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
import torch
import yaml
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import TorchCheckpointIO
from ranks import run_ranks
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_fed as fed
from lightning_fed import callbacks, modules
from lightning_fed.compression import LowRank, TopK
from lightning_fed.data import FederatedDataset

ARCHIVES = Path(__file__).resolve().with_name("stored")
CHECKPOINT = "checkpoints/last.ckpt"
IS_FORMAT_1 = not hasattr(fed, "ChocoStrategy")


class Model(LightningModule):
    """``unusual`` adds frozen and tied parameters, and buffers of every kind."""

    def __init__(self, norm=True, unusual=False):
        super().__init__()
        self.first, self.second, self.last = nn.Linear(3, 3, bias=False), nn.Linear(3, 3), nn.Linear(3, 2)
        self.norm = nn.BatchNorm1d(3) if norm else nn.Identity()
        if unusual:
            self.second.weight = self.first.weight
            self.second.bias.requires_grad_(False)
            self.register_buffer("scale", torch.ones(2))
            self.register_buffer("mask", torch.ones(2, dtype=torch.bool))
            self.register_buffer("cache", torch.ones(5), persistent=False)

    def training_step(self, batch, batch_idx):
        logits = self.last(self.second(self.norm(self.first(batch[0])).tanh()))
        loss = nn.functional.cross_entropy(logits, batch[1])
        self.log("loss", loss, on_epoch=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.8)


class AdamModel(Model):
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.02, eps=1e-3)


class PlainSGDModel(Model):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05)


class WrappingIO(TorchCheckpointIO):
    """Writes files that only it can read."""

    def save_checkpoint(self, checkpoint, path, storage_options=None):
        super().save_checkpoint({"wrapped": checkpoint}, path)

    def load_checkpoint(self, path, map_location=None, weights_only=None):
        return torch.load(path, weights_only=True)["wrapped"]


class Batches(Callback):
    """Counts minibatches and, without a federation, seeds them: Lightning does not save random generators."""

    seen = 0

    def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
        self.seen += 1
        if not isinstance(trainer.strategy, fed.FederatedStrategy):
            torch.manual_seed(trainer.global_step)


def points(shuffle=False):
    """Four clients with three minibatches each."""
    x = torch.tensor(np.random.RandomState(3).normal(size=(72, 3)), dtype=torch.float32)
    dataset = FederatedDataset(TensorDataset(x, (x.sum(1) > 0).long()), np.split(np.arange(72), 4))
    return DataLoader(dataset, batch_size=6, shuffle=shuffle)


def unpartitioned():
    x = torch.arange(216.0).square().sin().view(72, 3)
    return DataLoader(TensorDataset(x, (x.sum(1) > 0).long()), batch_size=6, shuffle=True)


def images():
    return DataLoader(TensorDataset(torch.arange(128.0).sin().view(8, 1, 4, 4)), batch_size=4)


@dataclass
class Run:
    """Four epochs, saved after ``step`` or, if that is None, after the third epoch."""

    strategy: Callable | None = None
    step: int | None = 7
    module: Callable = Model
    data: Callable = points
    trainer: Callable = dict
    ranks: int = 1


def gossip(name, method, **settings):
    if method != "choco":
        settings |= {"local_steps": 1, "rounds_per_epoch": "pass"}
    if IS_FORMAT_1:
        return partial(fed.GossipStrategy, method=method, **settings)
    return partial(getattr(fed, name), **settings)


def modest(**settings):
    """Slow links and an aggregator that does not wait for everyone, so that the result depends on the timing."""
    clock = fed.VirtualClock(seconds_per_step=fed.LogNormal(0.1, 0.7), bandwidth=fed.LogNormal(500.0, 1.0))
    rules = {"sample_size": 3, "num_aggregators": 2, "success_fraction": 0.6}
    return fed.MoDeSTStrategy(clock=clock, **rules | settings)


def with_plugin(**settings):
    strategy = KEEPING(**settings)
    strategy.checkpoint_io = WrappingIO()  # the release of format 1 did not accept it in the Trainer's `plugins`
    return strategy


def gradient_callbacks(**grokfast):
    return {"callbacks": [callbacks.SharpnessAware(0.05), callbacks.Grokfast(lamb=0.5, **grokfast)]}


def diffusion():
    network = {"_class_name": "UNet2DModel", "sample_size": 4, "in_channels": 1, "out_channels": 1}
    network |= {"down_block_types": ["DownBlock2D"], "up_block_types": ["UpBlock2D"], "block_out_channels": [2]}
    network |= {"layers_per_block": 1, "norm_num_groups": 1, "add_attention": False}
    time = {"time_embedding" if IS_FORMAT_1 else "parametrisation": "consistency"}
    return modules.DiffusionTraining(network, sampling_steps=2, lr=1e-4, **time)


def distillation():
    flat = {"lr": 3e-4, "gan_weight": 0.1, "ratio_bins": 3, "features": "fake"}
    grouped = {"optimizers": {"lr": 3e-4}, "gan": {"weight": 0.1}, "ratio": {"bins": 3}}
    settings = flat if IS_FORMAT_1 else {**grouped, "discriminator": {"features": "fake"}}
    return modules.FDistill(f"../diffusion/{CHECKPOINT}", student_every=2, **settings)


SHUFFLED = partial(points, shuffle=True)
PRIVACY = fed.UserLevelPrivacy(clip=0.3, noise_multiplier=0.5, delta=1e-2, secret_seed=1)
SERVER = partial(torch.optim.SGD, lr=1.0, momentum=0.5)
KEEPING = partial(fed.GossipStrategy, optimizer_state="keep")
FED_ECONTROL = fed.EControlStrategy if IS_FORMAT_1 else fed.FedEControlStrategy
RUNS = {
    "fedavg": Run(partial(fed.FedAvgStrategy, cohort_size=2, server_optimizer=SERVER), step=None),
    "rounds_per_epoch": Run(partial(fed.FedAvgStrategy, cohort_size=3, rounds_per_epoch=3), step=22),
    "unpartitioned": Run(partial(fed.FedAvgStrategy, cohort_size=2, rounds_per_epoch=3), step=19, data=unpartitioned),
    "privacy": Run(
        partial(fed.FedAvgStrategy, cohort_size=2, weighting="uniform", privacy=PRIVACY), module=partial(Model, False)
    ),
    "dfedsam": Run(partial(fed.DFedSAMStrategy, optimizer_state="keep"), module=AdamModel, data=SHUFFLED),
    "unusual_module": Run(partial(KEEPING, max_update_norm=0.05), module=partial(Model, unusual=True)),
    "accumulation": Run(KEEPING, step=5, trainer=partial(dict, accumulate_grad_batches=2)),
    "monitor": Run(KEEPING, trainer=lambda: {"callbacks": [callbacks.FederationMonitor()]}),
    "plugin": Run(with_plugin),
    "choco": Run(gossip("ChocoStrategy", "choco", compressor=TopK(0.4))),
    "dsgt": Run(gossip("DSGTStrategy", "tracking"), module=PlainSGDModel),
    "beer": Run(gossip("BEERStrategy", "beer", compressor=TopK(0.4)), module=PlainSGDModel),
    "cdproxsgt": Run(gossip("CDProxSGTStrategy", "tracking", compressor=TopK(0.4)), module=PlainSGDModel),
    "econtrol": Run(partial(fed.EControlStrategy, compressor=LowRank(1)), data=SHUFFLED),
    "fed_econtrol": Run(partial(FED_ECONTROL, local_steps=3, rounds_per_epoch=1, server_optimizer=SERVER)),
    "modest": Run(modest),
    "grokfast_gossip": Run(KEEPING, trainer=partial(gradient_callbacks, filter="ma", window=3)),
    "grokfast_ma": Run(step=None, trainer=partial(gradient_callbacks, filter="ma", window=5)),
    "grokfast_ema": Run(step=None, trainer=gradient_callbacks),
    "diffusion": Run(step=None, module=diffusion, data=images),
    "distillation": Run(step=None, module=distillation, data=images),
    "choco_two_ranks": Run(gossip("ChocoStrategy", "choco", compressor=TopK(0.4)), data=SHUFFLED, ranks=2),
    "fedavg_two_ranks": Run(partial(fed.FedAvgStrategy, cohort_size=3), module=partial(Model, False), ranks=2),
}


def fit(name, folder, ckpt_path=None, ranks=1, step=None, **changes):
    """Train in ``folder``, which becomes the working directory; returns the outcome and the number of batches."""
    os.chdir(folder)
    seed_everything(5, verbose=False)
    run, batches = RUNS[name], Batches()
    module, settings = run.module(), run.trainer()
    when = {"every_n_train_steps": step or run.step} if run.step else {"every_n_epochs": 3}
    saving = ModelCheckpoint(filename="last", enable_version_counter=False, **when)
    saving.dirpath = "checkpoints"  # the constructor would store an absolute path in the checkpoint
    settings["callbacks"] = [*settings.get("callbacks", []), batches, saving]
    settings |= {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    strategy = run.strategy(num_clients=4, **changes) if run.strategy else "auto"
    trainer = Trainer(strategy=strategy, accelerator="cpu", devices=ranks, max_epochs=4, **settings)
    trainer.fit(module, run.data(), ckpt_path=ckpt_path)
    outcome = {key: value.tolist() for key, value in module.state_dict().items()}
    if run.strategy:
        outcome |= {"round": strategy.round, "bytes": int(strategy.exchange.total_bytes)}
        outcome["seconds"] = float(strategy.clock.elapsed) if strategy.clock else 0.0
        outcome["epsilon"] = float(strategy.epsilon()) if name == "privacy" else 0.0
    return outcome, batches.seen


def compare(**settings):
    """A comparison of one run, in the working directory."""
    from lightning_fed.comparison import compare

    strategy = {"class_path": "lightning_fed.FedAvgStrategy", "init_args": {"num_clients": 2, "local_steps": 1}}
    base = {
        "trainer": {"accelerator": "cpu", "devices": 1, "max_epochs": 2, "strategy": strategy},
        "model": {"class_path": "lightning_fed.modules.ImageClassifier", "init_args": {"model": "mlp"}},
        "data": {"class_path": "lightning_fed.data.DigitsDataModule", "init_args": {"num_clients": 2}},
    }
    base["trainer"] |= {"logger": False, "enable_checkpointing": False}
    Path("base.yaml").write_text(yaml.safe_dump(base))
    return compare("base.yaml", **{"variants": {"FedAvg": {}}, "seeds": 1, "out": "out", **settings})


def unpack(version, folder):
    with tarfile.open(ARCHIVES / f"format_{version}.tar.xz") as archive:
        archive.extractall(folder, filter="data")


def record(name, folder):
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    os.chdir(folder)
    if name == "comparison":
        compare()
        for path in [*folder.rglob("log.txt"), *folder.rglob("*.png")]:
            path.unlink()
        return
    run = RUNS[name]
    result = run_ranks(2, fit, name, folder, None, 2, timeout=600)[0] if run.ranks == 2 else fit(name, folder)
    expected = dict(zip(("outcome", "batches"), result))
    if run.data is images:
        expected["samples"] = type(run.module()).load_from_checkpoint(CHECKPOINT).sample(2, seed=1)
    torch.save(expected, "expected.pt")


def anonymous(member):
    return member.replace(uid=0, gid=0, uname="", gname="", mtime=0, deep=False)


def main(version, *names):
    print(f"recording format {version} with {fed.__file__}")
    with tempfile.TemporaryDirectory() as root:
        if names:
            unpack(version, root)
        for name in names or [*RUNS, *([] if IS_FORMAT_1 else ["comparison"])]:
            record(name, Path(root, name))
        with tarfile.open(ARCHIVES / f"format_{version}.tar.xz", "w:xz") as archive:
            archive.add(root, ".", filter=anonymous)


if __name__ == "__main__":
    main(*sys.argv[1:])
