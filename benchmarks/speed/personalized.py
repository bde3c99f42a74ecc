"""CPU time per round against PFLlib, on its Fashion-MNIST protocol with the same split, network and initial weights.

    python -m benchmarks.speed.personalized --pfllib PFLlib --share 0.1 --rounds 4

``--pfllib`` is a checkout of TsingZ0/PFLlib. Needs h5py. Both sides train one round in turn.
"""

from __future__ import annotations

import argparse
import contextlib
import copy
import importlib
import io
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.quiet import QUIET, quieten
from lightning_fed import DittoStrategy, FedPerStrategy, FedProtoStrategy, FedRepStrategy
from lightning_fed.data import FederatedDataset, VisionDataModule
from lightning_fed.modules import ImageClassifier
from lightning_fed.partition import Dirichlet

CLIENTS, BATCH, LR, LAMBDA = 20, 10, 0.005, 0.1
STRATEGIES = {"FedPer": FedPerStrategy, "FedRep": FedRepStrategy, "Ditto": DittoStrategy, "FedProto": FedProtoStrategy}
SERVERS = {"FedPer": "serverper", "FedRep": "serverrep", "Ditto": "serverditto", "FedProto": "serverproto"}


def split(root: str, share: float) -> FederatedDataset:
    """The first part of each client's training and held-out samples, as tensors."""
    whole = VisionDataModule(
        "fashion-mnist",
        root,
        CLIENTS,
        Dirichlet(0.1, min_samples=40, capped=True),
        val_fraction=0,
        client_eval_split=0.25,
        pixels="symmetric",
        pool_test=True,
    ).train_dataset
    draw = np.random.default_rng(0)
    train, test = (
        [draw.permutation(shard)[: max(BATCH, round(share * len(shard)))] for shard in shards]
        for shards in (whole.client_indices, whole.client_eval_indices)
    )
    (images, labels), *_ = DataLoader(whole, len(whole))
    return FederatedDataset(TensorDataset(images, labels), train, test)


class Peer(Callback):
    """Trains a round of PFLlib before each of ours, and times both."""

    def __init__(self, method: str, network: nn.Sequential, data: FederatedDataset, folder: Path) -> None:
        for name, shards in (("train", data.client_indices), ("test", data.client_eval_indices)):
            (folder / "dataset/bench" / name).mkdir(parents=True)
            for client, shard in enumerate(shards):
                x, y = (tensor.numpy() for tensor in data.dataset[shard])
                np.savez_compressed(folder / f"dataset/bench/{name}/{client}.npz", data={"x": x, "y": y})
        self.folder, self.method, self.seconds = folder / "dataset", method, ([], [])
        split_model = importlib.import_module("flcore.trainmodel.models").BaseHeadSplit
        settings = dict(device="cpu", dataset="bench", num_classes=10, global_rounds=0, local_epochs=1, few_shot=0)
        settings |= dict(batch_size=BATCH, local_learning_rate=LR, num_clients=CLIENTS, join_ratio=1.0, mu=LAMBDA)
        settings |= dict(algorithm=method, goal="bench", time_threthold=1e9, save_folder_name=folder, plocal_epochs=1)
        unused = (
            "random_join_ratio time_select top_cnt auto_break eval_gap client_drop_rate train_slow_rate send_slow_rate "
            "dlg_eval dlg_gap batch_num_per_client num_new_clients fine_tuning_epoch_new learning_rate_decay"
        )
        settings |= dict.fromkeys(unused.split(), 0) | {"learning_rate_decay_gamma": 1.0, "lamda": 1.0}
        model = split_model(copy.deepcopy(network[:-1]), copy.deepcopy(network[-1]))
        self.source = importlib.import_module(f"flcore.servers.{SERVERS[method]}")
        with contextlib.chdir(self.folder), contextlib.redirect_stdout(io.StringIO()):
            self.server = getattr(self.source, method)(argparse.Namespace(model=model, **settings), 0)

    def on_train_epoch_start(self, trainer: Trainer, module: LightningModule) -> None:
        server, begin = self.server, time.process_time()
        with contextlib.chdir(self.folder):
            server.selected_clients = server.select_clients()
            self.download()
            for client in server.selected_clients:
                if self.method == "Ditto":
                    client.ptrain()
                client.train()
            self.aggregate()
        self.begin = time.process_time()
        self.seconds[0].append(self.begin - begin)

    def download(self) -> None:
        if self.method != "FedProto":
            self.server.send_models()

    def aggregate(self) -> None:
        server = self.server
        if self.method == "FedProto":
            server.receive_protos()
            server.global_protos = self.source.proto_aggregation(server.uploaded_protos)
            server.send_protos()
        else:
            server.receive_models()
            server.aggregate_parameters()

    def on_train_epoch_end(self, trainer: Trainer, module: LightningModule) -> None:
        self.seconds[1].append(time.process_time() - self.begin)

    def accuracy(self) -> float:
        """That of PFLlib's personal models, as it evaluates them before the next round."""
        self.download()
        with contextlib.chdir(self.folder):
            measure = self.server.test_metrics_personalized if self.method == "Ditto" else self.server.test_metrics
            _, samples, correct, _ = measure()
        return sum(correct) / sum(samples)


def run(method: str, data: FederatedDataset, rounds: int, options: dict[str, Any]) -> str:
    """One row of the table."""
    seed_everything(0, verbose=False)
    module = ImageClassifier("fedavg_cnn", lr=LR)
    with tempfile.TemporaryDirectory() as folder:
        peer = Peer(method, module.model, data, Path(folder))
        strategy = STRATEGIES[method](num_clients=CLIENTS, **options)
        trainer = Trainer(strategy=strategy, accelerator="cpu", devices=1, max_epochs=rounds, callbacks=[peer], **QUIET)
        trainer.fit(module, DataLoader(data, BATCH, shuffle=True, drop_last=True))
        (logged,) = trainer.validate(module, DataLoader(data.dataset, 500), verbose=False)
        ratios = np.divide(*peer.seconds[::-1])
        times = f"{np.median(peer.seconds[0]):.1f} s | {np.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        return f"| {method} | {times} | {peer.accuracy():.3f} | {logged['val/acc']:.3f} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pfllib", type=Path, required=True)
    parser.add_argument("--root", default="/usr/share/datasets/fashion-mnist", help="the Fashion-MNIST files")
    parser.add_argument("--methods", nargs="+", choices=STRATEGIES, default=[*STRATEGIES])
    parser.add_argument("--share", type=float, default=0.1, help="of each client's samples")
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--clients-per-step", type=int, default=1)
    arguments = parser.parse_args()
    quieten()
    sys.path.insert(0, str(arguments.pfllib.resolve() / "system"))
    data = split(arguments.root, arguments.share)
    print("| Method | PFLlib's round | Ours, as a ratio | PFLlib's accuracy | Ours |\n|---|---|---|---|---|")
    for method in arguments.methods:
        print(run(method, data, arguments.rounds, {"clients_per_step": arguments.clients_per_step}), flush=True)


if __name__ == "__main__":
    main()
