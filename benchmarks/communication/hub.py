"""Time of a FedAvg round through a hub and over direct connections, for three sites on slow links. Needs root on Linux.

A round is one step and one validation batch of two images each, so that its time is nearly all communication. The
first round is left out. Traffic between two sites crosses both of their links, and the hub's own link is unlimited.
"""

from __future__ import annotations

import argparse
import atexit
import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

import numpy as np
import torch
from lightning.pytorch import LightningModule, Trainer, seed_everything
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.communication.wide_area import WideArea, address_of, sent_bytes
from benchmarks.quiet import QUIET, quieten
from lightning_fed import FedAvgStrategy
from lightning_fed.federation.launch.environment import SITES_VARIABLE, STORE_VARIABLE
from lightning_fed.hub.identity import create_identity
from lightning_fed.hub.membership import read_membership
from lightning_fed.modules.networks import resnet18_cifar

SITES = ("north", "south", "west")
HUB_PORT, STORE_PORT = 8443, 29400
MODES: dict[str, dict[str, Any]] = {
    "direct": {},
    "hub": {},
    "hub-masks": {"secure_aggregation": True},
    "direct-drop": {"on_peer_loss": "drop"},
    "hub-drop": {"on_peer_loss": "drop"},
}


class Classifier(LightningModule):
    """Records the time, the CPU time and the bytes sent at the end of each round."""

    def __init__(self, model: str) -> None:
        super().__init__()
        self.net = (
            resnet18_cifar() if model == "resnet18" else nn.Sequential(nn.AdaptiveAvgPool2d(2), nn.Conv2d(3, 10, 2))
        )
        self.readings: list[tuple[float, float, int]] = []

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        return nn.functional.cross_entropy(self.net(batch[0]).flatten(1), batch[1])

    def validation_step(self, batch: list[Tensor], batch_idx: int) -> None:
        self.log("val/loss", nn.functional.cross_entropy(self.net(batch[0]).flatten(1), batch[1]))

    def on_train_epoch_end(self) -> None:
        self.readings.append((time.monotonic(), time.process_time(), sent_bytes()))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=1e-3)


def run_site(network: WideArea, folder: Path, site: int, mode: str, settings: argparse.Namespace) -> None:
    """Train in a forked process, with the variables that ``lightning-fed launch`` would set."""
    network.enter(site + 1)
    atexit._clear()
    os.environ.update(RANK=str(site), GROUP_RANK=str(site), WORLD_SIZE="3", LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
    os.environ.update({"TORCHELASTIC_RUN_ID": "benchmark", SITES_VARIABLE: "1,1,1"})
    if mode.startswith("hub"):
        os.environ.update(read_membership(folder / "roster.yaml", folder / SITES[site]).environment())
    else:
        os.environ[STORE_VARIABLE] = f"{address_of(0)}:{STORE_PORT}"
    seed_everything(0, verbose=False)
    module = Classifier(settings.model)
    loader = DataLoader(TensorDataset(torch.randn(2, 3, 32, 32) + site, torch.arange(2)), batch_size=2)
    strategy = FedAvgStrategy(data="own", timeout=300, **MODES[mode])
    options: dict[str, Any] = {**QUIET, "accelerator": "cpu", "devices": 1, "default_root_dir": folder / f"site{site}"}
    Trainer(strategy=strategy, max_epochs=settings.rounds + 1, **options).fit(module, loader, loader)
    (folder / f"{site}.json").write_text(json.dumps(module.readings))
    atexit._run_exitfuncs()


def measure(network: WideArea, folder: Path, mode: str, settings: argparse.Namespace) -> np.ndarray:
    """Seconds, CPU seconds and bytes of each round, as means over the sites; ``[rounds, 3]``."""
    fork = multiprocessing.get_context("fork")
    sites = [
        fork.Process(target=run_site, args=(network, folder, site, mode, settings), daemon=True) for site in range(3)
    ]
    for process in sites:
        process.start()
    store = torch.distributed.TCPStore(address_of(0), STORE_PORT, is_master=True, wait_for_workers=False)
    while not all(process.exitcode == 0 for process in sites):
        if any(process.exitcode for process in sites):
            raise RuntimeError(f"A site has failed in mode {mode}.")
        wait([process.sentinel for process in sites if process.is_alive()], 1)
    del store  # its thread must not exist at the next fork
    readings = [json.loads((folder / f"{site}.json").read_text()) for site in range(3)]
    return np.diff(np.mean(readings, axis=0), axis=0)


@contextmanager
def running_hub(folder: Path) -> Iterator[None]:
    for name in ("hub", *SITES):
        create_identity(folder / name, days=1)
    hub = {"address": f"{address_of(0)}:{HUB_PORT}", "certificate": "hub.crt"}
    sites = [{"name": name, "certificate": f"{name}.crt"} for name in SITES]
    (folder / "roster.yaml").write_text(json.dumps({"hub": hub, "sites": sites}))
    command = [str(Path(sys.executable).with_name("lightning-fed")), "hub", "roster.yaml"]
    with subprocess.Popen(command, cwd=folder, stdout=sys.stderr) as process:
        try:
            yield
        finally:
            process.terminate()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--modes", nargs="+", choices=MODES, default=["direct", "hub", "hub-masks"])
    parser.add_argument("--model", choices=["resnet18", "tiny"], default="resnet18", help="tiny shows the latency")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--mbit", type=float, default=100, help="of a site's link, in each direction")
    parser.add_argument("--round-trip-ms", type=float, default=50, help="of a site's link")
    parser.add_argument("--mtu", type=int, default=9000, help="smaller packets cost the emulation more CPU")
    settings = parser.parse_args()
    quieten()
    network = WideArea(len(SITES) + 1, settings.mbit * 1e6, settings.round_trip_ms / 1000, settings.mtu)
    print(
        f"| Mode | Seconds per round | Range | Ratio to {settings.modes[0]} | MB sent per site | CPU seconds per site |"
    )
    print("|---|---|---|---|---|---|", flush=True)
    with tempfile.TemporaryDirectory() as folder, running_hub(Path(folder)):
        baseline = 0.0
        for mode in settings.modes:
            rounds = measure(network, Path(folder), mode, settings)
            seconds, cpu, sent = np.median(rounds, axis=0)
            baseline, spread = baseline or seconds, f"{rounds[:, 0].min():.1f}-{rounds[:, 0].max():.1f}"
            print(
                f"| {mode} | {seconds:.1f} | {spread} | {seconds / baseline:.2f} | {sent / 1e6:.0f} | {cpu:.1f} |",
                flush=True,
            )


if __name__ == "__main__":
    main()
