"""EControl: the error on least squares as the clients' optima move apart.

Client i of 5 minimizes |(i^2 / 5) x - b_i|^2 / 2 in 300 dimensions, with b_i ~ N(0, zeta^2 / i^2). Gradients have noise
of norm 10, and messages keep the top 10 %. The error is |x - x*|^2 after 1,200 steps of size 0.001, times 1,000. One
more control is classic error feedback with the step size that is best at zeta = 100 on a separate seed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from lightning.pytorch import LightningModule, seed_everything
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.papers.runs import TUNING_SEED, Curves, Runs, fit, print_header, print_row, spread
from lightning_fed import EControlStrategy
from lightning_fed.compression import Identity, TopK
from lightning_fed.data import FederatedDataset

SEEDS = (0, 1, 2)
ZETAS = (0, 10, 100)
STEP_SIZES = (2.5e-4, 5e-4, 1e-3, 2e-3)
CLIENTS, DIMENSIONS, NOISE, STEPS = 5, 300, 10.0, 1200


class LeastSquares(LightningModule):
    def __init__(self, lr: float) -> None:
        super().__init__()
        self.lr = lr
        self.x = nn.Parameter(torch.zeros(DIMENSIONS))

    def training_step(self, batch: list[Tensor]) -> Tensor:
        a, b = batch
        noise = torch.randn(DIMENSIONS) * NOISE / DIMENSIONS**0.5
        return (a * self.x - b).square().sum() / 2 + noise @ self.x

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=self.lr)


def train(seed: int, zeta: float, feedback: Any, lr: float = 1e-3, compressed: bool = True) -> Curves:
    seed_everything(seed, verbose=False)
    i = torch.arange(1.0, CLIENTS + 1)[:, None]
    a, b = i**2 / CLIENTS, torch.randn(CLIENTS, DIMENSIONS) * zeta / i
    data = FederatedDataset(TensorDataset(a, b), [[client] for client in range(CLIENTS)])
    compressor = TopK(0.1) if compressed else Identity()
    strategy = EControlStrategy(compressor, error_feedback=feedback, num_clients=CLIENTS, rounds_per_epoch=STEPS)
    module = LeastSquares(lr)
    fit(module, DataLoader(data), strategy=strategy, max_epochs=1)
    optimum = (a * b).sum(dim=0) / a.square().sum()
    return {"error": [(module.x - optimum).square().sum().item()]}


def report(run: Runs, axes: Any, seeds: Sequence[int]) -> None:
    def error(**settings: Any) -> float:
        return run(train, **settings)["error"][-1]

    tuned = min(STEP_SIZES, key=lambda lr: error(seed=TUNING_SEED, zeta=ZETAS[-1], feedback="ef", lr=lr))
    methods = {
        "EControl": {"feedback": "econtrol"},
        "classic feedback": {"feedback": "ef", "lr": 1e-3},
        f"classic, tuned step {tuned}": {"feedback": "ef", "lr": tuned},
        "uncompressed": {"feedback": "none", "compressed": False},
    }
    print_header("Method", *(f"zeta {zeta}" for zeta in ZETAS))
    for name, settings in methods.items():
        errors = [[error(seed=seed, zeta=zeta, **settings) for seed in seeds] for zeta in ZETAS]
        print_row(name, *(spread(np.multiply(each, 1000), ",.2f") for each in errors))
        axes.plot([*map(str, ZETAS)], np.mean(errors, axis=1), "o-", label=name)
    axes.set(title="EControl", xlabel="heterogeneity zeta", ylabel="squared error", yscale="log")
    axes.legend(frameon=False, fontsize="small")
