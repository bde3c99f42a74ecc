"""Time and memory of gossip on large sparse graphs, against the smallest size of the same run.

Each client has a linear model of 1,000 parameters and two samples, and takes one vectorized step per round. Each fit
has its own process. Time includes the set-up; memory is the peak above what the process held before the fit.
"""

from __future__ import annotations

import argparse
import multiprocessing
import re
from pathlib import Path
from time import process_time

import numpy as np
import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.quiet import QUIET, quieten
from lightning_fed import GossipStrategy
from lightning_fed.data import FederatedDataset
from lightning_fed.topology import RandomRegular, Ring

TOPOLOGIES = {"ring": Ring, "random 4-regular": lambda: RandomRegular(4)}


class Linear(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(19, 50)

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        return torch.nn.functional.cross_entropy(self.layer(batch[0]), batch[1])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


def megabytes(kind: str) -> float:
    return int(re.findall(rf"{kind}:\s+(\d+)", Path("/proc/self/status").read_text())[0]) / 1024


def measure(topology: str, clients: int, rounds: int) -> tuple[float, float, float]:
    """CPU seconds of a fit, the MiB that it adds, and the process's peak MiB."""
    samples = TensorDataset(torch.randn(2 * clients, 19), torch.randint(50, (2 * clients,)))
    data = DataLoader(FederatedDataset(samples, np.arange(2 * clients).reshape(-1, 2)), batch_size=2)
    strategy = GossipStrategy(TOPOLOGIES[topology](), num_clients=clients, clients_per_step=128)
    trainer = Trainer(strategy=strategy, accelerator="cpu", devices=1, max_epochs=rounds, **QUIET)
    before, start = megabytes("VmRSS"), process_time()
    trainer.fit(Linear(), data)
    return process_time() - start, megabytes("VmHWM") - before, megabytes("VmHWM")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", type=int, nargs="+", default=[10_000, 100_000])
    parser.add_argument("--rounds", type=int, default=2)
    args = parser.parse_args()
    quieten()
    print("| graph | clients | CPU s | ratio | added MiB | ratio | peak MiB |\n|---|---|---|---|---|---|---|")
    for topology in TOPOLOGIES:
        first = None
        for clients in args.clients:
            with multiprocessing.get_context("fork").Pool(1) as pool:
                seconds, added, peak = pool.apply(measure, (topology, clients, args.rounds))
            first = first or (seconds, added)
            cells = f"{seconds:.1f} | {seconds / first[0]:.1f} | {added:.0f} | {added / first[1]:.1f} | {peak:.0f}"
            print(f"| {topology} | {clients:,} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
