"""Runs train.py at three sites on this machine, and compares their models with a simulation in one process.

python examples/sites/demo.py
"""

import logging
import socket
import subprocess
import sys
import tempfile
import time
import warnings
from pathlib import Path

import torch
from sklearn.datasets import load_digits
from train import STRATEGIES, fit, loader

from lightning_fed.data import ClientLoaders

SIZES = (200, 450, 1100)  # a fifth of each is for validation
TOLERANCE = 1e-6
TIMEOUT = 600  # seconds


def write_data(sites):
    digits = load_digits()
    images, labels = torch.tensor(digits.data / 16).float(), torch.tensor(digits.target)
    for site, samples in zip(sites, torch.arange(sum(SIZES)).split(SIZES)):
        (site / "data").mkdir(parents=True)
        for split, part in (("val", samples[: len(samples) // 5]), ("train", samples[len(samples) // 5 :])):
            torch.save((images[part], labels[part]), site / "data" / f"{split}.pt")


def train_at(sites):
    """Start one launcher in each site's folder, and wait for all of them."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    program, launchers = Path(__file__).resolve().with_name("train.py"), []
    try:
        for number, site in enumerate(sites):
            store = f"--store 127.0.0.1:{port}" if number else f"--listen 127.0.0.1 --port {port}"
            launch = f"-m lightning_fed launch --sites 1,1,1 --site {number} {store} --start-timeout {TIMEOUT} --"
            with open(site / "output.txt", "w") as output:
                command = [sys.executable, *launch.split(), sys.executable, program]
                launchers.append(subprocess.Popen(command, cwd=site, stdout=output, stderr=output))
        deadline = time.monotonic() + TIMEOUT
        while (codes := [launcher.poll() for launcher in launchers]) != [0] * len(sites):
            for site, code in zip(sites, codes):
                if code or (code is None and time.monotonic() > deadline):
                    sys.exit(f"{(site / 'output.txt').read_text()}\n{site} {'failed' if code else 'timed out'}.")
            time.sleep(0.2)
    finally:
        for launcher in launchers:
            launcher.terminate()
        for launcher in launchers:
            launcher.wait()


def compare(name, sites, folder):
    """Simulate the sites; returns the accuracy, and the largest difference from any site's checkpoint."""
    train_loader = ClientLoaders(lambda number: loader(sites[number] / "data", "train"))
    val_loader = ClientLoaders(lambda number: loader(sites[number] / "data", "val"))
    trainer = fit(STRATEGIES[name](num_clients=len(sites)), train_loader, val_loader, folder / name)
    models = [torch.load(site / "checkpoints" / name / "last.ckpt")["state_dict"] for site in sites]
    differences = [
        (model[key] - value).abs().max()
        for key, value in trainer.lightning_module.state_dict().items()
        if value.is_floating_point()  # BatchNorm's batch counter is each site's own
        for model in models
    ]
    return trainer.callback_metrics["val/acc"].item(), torch.stack(differences).max().item()


if __name__ == "__main__":
    logging.disable(logging.INFO)
    warnings.filterwarnings("ignore", ".*(does not have many workers|LeafSpec)")
    Path("runs").mkdir(exist_ok=True)
    root = Path(tempfile.mkdtemp(prefix="sites-", dir="runs"))
    sites = [root / f"site{number}" for number in range(len(SIZES))]
    write_data(sites)
    print(f"Training at three sites with {SIZES} digits, in {root}", flush=True)
    train_at(sites)
    results = {name: compare(name, sites, root / "simulation") for name in STRATEGIES}
    print("strategy  accuracy  largest weight difference between sites and simulation")
    for name, (accuracy, difference) in results.items():
        print(f"{name:<10}{accuracy:<10.3f}{difference:.1e}")
    if not all(difference <= TOLERANCE for _, difference in results.values()):
        sys.exit(f"The sites differ from the simulation by more than {TOLERANCE:g}.")
