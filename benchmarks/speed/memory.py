"""Peak memory of a fit above plain Lightning's, in copies of the model, against the number that the docs give.

Four clients train MiniLM for two rounds with AdamW (SCAFFOLD: SGD), and save a checkpoint after each. Every fit has its
own process, in which freed memory returns to the system at once.
"""

from __future__ import annotations

import argparse
import ctypes
import multiprocessing
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import torch
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.quiet import QUIET, quieten
from benchmarks.speed.large_graphs import megabytes
from benchmarks.speed.pretrained import TextModel
from lightning_fed import (
    DFedSAMStrategy,
    DiLoCoStrategy,
    EControlStrategy,
    FedAvgStrategy,
    GossipStrategy,
    ScaffoldStrategy,
)

C = 4
M_MMAP_THRESHOLD = -3


class Side(NamedTuple):
    """A strategy, and the copies beyond plain Lightning's that docs/guides/memory.md gives for it."""

    make: Callable[..., Any]
    copies: int
    uses_adam: bool = True


SIDES = {
    "FedAvg": Side(FedAvgStrategy, 3 * (C - 1) + 2 + 1),
    "DiLoCo": Side(partial(DiLoCoStrategy, 2), 3 * (C - 1) + 3 + 3),
    "gossip": Side(partial(GossipStrategy, optimizer_state="keep"), 3 * (C - 1) + 1 + 2),
    "DFedSAM": Side(DFedSAMStrategy, 3 * (C - 1) + 1 + 2),
    "SCAFFOLD": Side(ScaffoldStrategy, (C - 1) + C + 3 + 3 * C + 6, uses_adam=False),
    "EControl": Side(EControlStrategy, 3 * C + 3 + 3),
}


def peak(name: str | None, uses_adam: bool) -> tuple[float, float]:
    """The peak MiB of a fit's process, and the model's MiB; None is plain Lightning."""
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 2**16)
    module = TextModel("minilm")
    for parameter in module.parameters():
        parameter.data = parameter.data.clone()  # not pages of a mapped file
    if not uses_adam:
        vars(module)["configure_optimizers"] = lambda: torch.optim.SGD(module.parameters(), 1e-5)
    strategy = "auto" if name is None else SIDES[name].make(num_clients=C)
    data = DataLoader(TensorDataset(torch.randint(1000, 20_000, (2 * (C if name else 1), 16))), 1)
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    with TemporaryDirectory() as folder:
        settings = {**QUIET, "enable_checkpointing": True, "callbacks": [ModelCheckpoint(folder)]}
        Trainer(strategy=strategy, accelerator="cpu", devices=1, max_epochs=2, **settings).fit(module, data)
    return megabytes("VmHWM"), sum(parameter.nbytes for parameter in module.parameters()) / 2**20


def in_own_process(name: str | None, uses_adam: bool) -> tuple[float, float]:
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return pool.apply(peak, (name, uses_adam))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--strategies", nargs="+", choices=SIDES, default=list(SIDES))
    args = parser.parse_args()
    quieten()
    plain = {adam: in_own_process(None, adam)[0] for adam in {SIDES[name].uses_adam for name in args.strategies}}
    print("| strategy | peak MiB | plain Lightning | copies above it | documented | ratio |\n" + "|---" * 6 + "|")
    for name in args.strategies:
        side = SIDES[name]
        mebibytes, model = in_own_process(name, side.uses_adam)
        copies = (mebibytes - plain[side.uses_adam]) / model
        cells = (
            f"{mebibytes:.0f} | {plain[side.uses_adam]:.0f} | {copies:.1f} | {side.copies} | {copies / side.copies:.2f}"
        )
        print(f"| {name} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
