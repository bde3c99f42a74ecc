"""Peak memory and CPU time of FedAvg with ResNet-18 and AdamW, against the plain loop.

The default Trainer runs without checkpoints. Each side has its own process, in which freed memory returns at once.
"""

from __future__ import annotations

import argparse
import ctypes
import multiprocessing
import sys
from functools import partial
from pathlib import Path

import torch
from torchvision.models import resnet18

from benchmarks.quiet import quieten
from benchmarks.speed.large_graphs import megabytes
from benchmarks.speed.memory import M_MMAP_THRESHOLD
from benchmarks.speed.workloads import Workload, make_data, plain, with_default_trainer
from lightning_fed.federation import selection

NETWORK = partial(resnet18, num_classes=10)


def measure(side: str, clients: int) -> tuple[float, float]:
    """The added peak MiB of one round of two steps, and the CPU time per client."""
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 2**16)
    work = Workload("", "fedavg", NETWORK, (3, 32, 32), clients, clients, 2, 4, 1e-3, optimizer=torch.optim.AdamW)
    data = make_data(work)
    data = data._replace(test_x=data.test_x[:4], test_y=data.test_y[:4])
    if side == "taking turns":
        selection.RUN_AHEAD_PARAMETERS = sys.maxsize
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before = megabytes("VmHWM")
    run = plain if side == "plain loop" else partial(with_default_trainer, enable_checkpointing=False)
    cpu = run(work, data, 1).cpu
    return megabytes("VmHWM") - before, cpu


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", nargs="+", type=int, default=[10, 100])
    counts = parser.parse_args().clients
    quieten()
    model = sum(each.nbytes for each in NETWORK().parameters()) / 2**20
    runs = [("plain loop", counts[0]), ("taking turns", counts[0]), *(("running ahead", count) for count in counts)]
    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
        results = pool.starmap(measure, runs, chunksize=1)
    print("| Side | Clients | Added MiB | Models per client beyond the plain loop | CPU time |\n" + "|---" * 5 + "|")
    for (side, clients), (peak, cpu) in zip(runs, results):
        models = (peak - results[0][0]) / model / clients
        print(f"| {side} | {clients} | {peak:,.0f} | {models:.2f} | {cpu / results[0][1]:.2f} |")


if __name__ == "__main__":
    main()
