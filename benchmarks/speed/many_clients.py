"""Saving and resuming thousands of clients that keep their optimizers' states, against writing and reading the bytes.

The clients train a small convolutional network for one round of one local step with momentum. Then their checkpoint is
written; the same bytes are written to one plain file and synced; the checkpoint is resumed from, as far as the first
training step; and the plain file is read. To resume is the time of a fit until then, less that of a fit from the start.
"""

from __future__ import annotations

import argparse
import gc
import os
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.quiet import QUIET, quieten
from lightning_fed import GossipStrategy
from lightning_fed.data import FederatedDataset
from lightning_fed.modules import ImageClassifier

SAMPLES = 2  # of each client


class Start(Callback):
    """Notes when training begins."""

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.time = time.perf_counter()


def trainer_of(clients: int, epochs: int, start: Start) -> Trainer:
    """With a new strategy."""
    strategy = GossipStrategy(num_clients=clients, local_steps=1, optimizer_state="keep")
    return Trainer(strategy=strategy, accelerator="cpu", devices=1, max_epochs=epochs, callbacks=[start], **QUIET)


def seconds_to_start(clients: int, data: DataLoader[Any], epochs: int, path: Path | None) -> tuple[float, Trainer]:
    """From the call of ``fit`` to the first training step; and the Trainer."""
    seed_everything(0, verbose=False)
    start = Start()
    trainer, module = trainer_of(clients, epochs, start), ImageClassifier("small_convnet", lr=0.01, momentum=0.9)
    gc.collect()  # else the fit pays for the clients of the one before, which a new process does not have
    begin = time.perf_counter()
    trainer.fit(module, data, ckpt_path=path)
    return start.time - begin, trainer


def seconds_to_write(content: bytes, path: Path) -> float:
    """To write a plain file, and to have it on the disk."""
    begin = time.perf_counter()
    with path.open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    return time.perf_counter() - begin


def seconds_to_read(path: Path) -> float:
    begin = time.perf_counter()
    path.read_bytes()
    return time.perf_counter() - begin


def measure(clients: int, folder: Path) -> dict[str, float]:
    """One repetition: bytes, and seconds of all parts."""
    images, labels = torch.randn(SAMPLES * clients, 1, 8, 8), torch.randint(10, (SAMPLES * clients,))
    shards = [range(SAMPLES * client, SAMPLES * (client + 1)) for client in range(clients)]
    data = DataLoader(FederatedDataset(TensorDataset(images, labels), shards), SAMPLES, shuffle=True)
    from_the_start, trainer = seconds_to_start(clients, data, 1, None)
    begin = time.perf_counter()
    trainer.save_checkpoint(folder / "it.ckpt")
    save = time.perf_counter() - begin
    del trainer
    content = b"".join(path.read_bytes() for path in sorted(folder.rglob("*")) if path.is_file())
    write = seconds_to_write(content, folder / "plain")
    resumed, _ = seconds_to_start(clients, data, 2, folder / "it.ckpt")
    read = seconds_to_read(folder / "plain")
    return {"bytes": len(content), "save": save, "write": write, "resume": resumed - from_the_start, "read": read}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", type=int, nargs="+", default=[4000])
    parser.add_argument("--repeats", type=int, default=3)
    args = parser.parse_args()
    quieten()
    print("| clients | MB | save, s | write, s | resume, s | read, s |\n|---|---|---|---|---|---|")
    for clients in args.clients:
        runs = []
        for _ in range(args.repeats):
            with tempfile.TemporaryDirectory(prefix="many-clients-") as folder:
                runs.append(measure(clients, Path(folder)))
        middle = {name: median(run[name] for run in runs) for name in runs[0]}
        seconds = " | ".join(f"{middle[name]:.2f}" for name in ("save", "write", "resume", "read"))
        print(f"| {clients:,} | {middle['bytes'] / 1e6:.0f} | {seconds} |", flush=True)


if __name__ == "__main__":
    main()
