"""One-step generators of ten clients that know one digit each, merged: which digits does the result draw?

Consistency training of a small perceptron on scikit-learn's digits (8x8). FedAvg trains one generator for 300 rounds of
two local steps; from there each client goes on alone for 500 steps, with nothing but its own digit. Then their models
are merged: averaged (soups), or distilled: 2,000 steps of training on images that the ten models draw, 120 of each.
The greedy soup sees the validation images. 1,500 samples are compared with the 1,197 training images, as in
distillation.py. One thread, CPU.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from time import process_time

import numpy as np
import torch
from lightning.pytorch import Trainer, seed_everything
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.diffusion.distillation import fit, quality
from benchmarks.quiet import QUIET, quieten
from lightning_fed import FedAvgStrategy
from lightning_fed.data import DigitsDataModule, FederatedDataset
from lightning_fed.merging import average, greedy_soup
from lightning_fed.modules import ConsistencyTraining

CLIENTS, ROUNDS, LOCAL_STEPS, ALONE, DISTILLED, DRAWN = 10, 300, 2, 500, 2000, 120
INTERVALS = 40  # of the finest pairs of noise levels, with which clients go on
State = dict[str, Tensor]


def generator(start: State | None = None) -> ConsistencyTraining:
    """A new one, or one that goes on from a model."""
    from digit_generators import DigitNetwork

    pairs = {"name": "doubling", "smallest": INTERVALS if start else 10, "largest": INTERVALS}
    module = ConsistencyTraining(DigitNetwork(), sigma_data=0.75, sigma_max=10.0, pairs=pairs, lr=2e-3, ema_decay=None)
    if start:
        module.load_state_dict(start)
    return module


def federated(data: FederatedDataset, rounds: int, start: State | None = None) -> State:
    """The model after so many rounds of FedAvg."""
    module = generator(start)
    strategy = FedAvgStrategy(num_clients=CLIENTS, local_steps=LOCAL_STEPS, optimizer_state="keep")
    trainer = Trainer(strategy=strategy, max_epochs=rounds, accelerator="cpu", devices=1, **QUIET)
    trainer.fit(module, DataLoader(data, 32, shuffle=True))
    return dict(module.state_dict())


def alone(start: State, images: Tensor, steps: int) -> State:
    """The model after a training on these images only."""
    module = generator(start)
    fit(module, TensorDataset(images), steps, batch_size=32)
    return dict(module.state_dict())


def samples(model: State, num: int, seed: int = 1) -> Tensor:
    return generator(model).sample(num, seed=seed, shape=(1, 8, 8))


def merged(seed: int) -> dict[str, Tensor]:
    """1,500 samples of each method."""
    seed_everything(seed, verbose=False)
    sets = DigitsDataModule(pixels="symmetric").datasets
    (images, labels), validation = sets.train.tensors, sets.val.tensors[0]  # type: ignore[attr-defined]
    shards = [np.flatnonzero(labels.numpy() == digit) for digit in range(CLIENTS)]
    data = FederatedDataset(TensorDataset(images), shards)
    start = federated(data, ROUNDS)
    models = [alone(start, images[shard], ALONE) for shard in shards]
    soup = average(models)
    greedy = greedy_soup(models, lambda model: -quality(samples(dict(model), 500, seed=2), validation).frechet)
    drawn = torch.cat([samples(model, DRAWN, seed=3 + client) for client, model in enumerate(models)])
    of = {
        "FedAvg, before clients go on alone": start,
        "one client's model": models[0],
        "`uniform_soup`": soup,
        "`greedy_soup`": average(models, greedy),
        "distilled from the ten models' images": alone(soup, drawn, DISTILLED),
        "FedAvg goes on instead": federated(data, ALONE // LOCAL_STEPS, start),
    }
    found = {name: samples(model, 1500) for name, model in of.items()}
    found["all ten models in turn"] = torch.cat([samples(model, 150) for model in models])
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    quieten()
    sys.path.append(str(Path(__file__).parents[2] / "tests"))  # of the network
    real = DigitsDataModule(pixels="symmetric").datasets.train.tensors[0]  # type: ignore[attr-defined]
    rows: dict[str, list[tuple[float, float, float]]] = {}
    for seed in range(options.seeds):
        for name, images in merged(seed).items():
            found = quality(images, real)
            rows.setdefault(name, []).append((10 * found.coverage, found.frechet, found.recall))
    print("| ten clients of one digit each | digits covered | Frechet distance | recall |")
    print("|---|---|---|---|")
    for name, numbers in rows.items():
        covered, distance, recall = zip(*numbers)
        digits = ", ".join(f"{each:.0f}" for each in covered)
        print(f"| {name} | {digits} | {np.mean(distance):.2f} | {np.mean(recall):.2f} |")
    print(f"\n{process_time():.0f} s of one core")


if __name__ == "__main__":
    main()
