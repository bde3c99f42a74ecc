"""FA-LD: its steps are the paper's, and its models have the variance of the posterior."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from server_equations import rows
from single_fit import check_fit
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import FALDStrategy
from lightning_fed.data import FederatedDataset
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.testing import Problem
from lightning_fed.testing.check import SEED


def fald(problem: Problem, rho: float, tau: float) -> np.ndarray:
    """Deng et al. 2024, with the noise that the package draws."""
    x, models = problem.start, []
    p, eta = problem.sizes / problem.sizes.sum(), problem.rates

    def xi(*key: int) -> np.ndarray:
        return np.random.default_rng(derive_seed(Stream.LANGEVIN, SEED, *key)).standard_normal(len(x))

    for round in range(problem.rounds):
        y = np.tile(x, (problem.num_clients, 1))
        for k in problem.cohort(round):
            for step, minibatch in enumerate(problem.minibatches(k, round)):
                noise = np.sqrt(rho**2) * xi(round, step, -1) + np.sqrt((1 - rho**2) / p[k]) * xi(round, step, k)
                y[k] += -eta * problem.gradient(y[k], minibatch) + np.sqrt(2 * eta * tau) * noise
        x = p @ y
        models.append(x)
    return np.stack(models)


def test_the_algorithm_is_the_papers(check_algorithm) -> None:
    samples = 45
    print(
        check_algorithm(
            partial(FALDStrategy, 0.6, temperature=0.9),
            partial(fald, rho=0.6, tau=0.9 / samples),
            rows(2),
            leave_out=["sampled cohort"],
        )
    )


def test_clients_share_no_noise_by_default() -> None:
    check_fit(FALDStrategy, lambda problem: fald(problem, rho=0, tau=1 / problem.sizes.sum()))


class Parabolas(LightningModule):
    """Many equal chains side by side, of one parameter each, on ``a / 2 (w - b)^2``; a client is one pair (a, b)."""

    def __init__(self) -> None:
        super().__init__()
        self.w = nn.Parameter(torch.zeros(20_000))

    def training_step(self, batch: list[Tensor]) -> Tensor:
        a, b = batch
        return (a / 2 * (self.w - b) ** 2).sum()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.04)


@pytest.mark.integration
@pytest.mark.parametrize("correlation", [0.0, 1.0])
def test_models_have_the_variance_of_the_posterior(correlation: float) -> None:
    """Four clients with one sample each; the exact variance is 1/6, with steps of this size 0.1718."""
    data = TensorDataset(torch.tensor([1.0, 2.0, 1.0, 2.0]), torch.tensor([1.0, -1.0, 0.0, 2.0]))
    module = Parabolas()
    strategy = FALDStrategy(correlation, num_clients=4)
    loader = DataLoader(FederatedDataset(data, [[0], [1], [2], [3]]))
    silent_trainer(strategy, max_epochs=150).fit(module, loader)
    assert module.w.mean().item() == pytest.approx(0.5, abs=0.02)
    assert module.w.var().item() == pytest.approx(0.1718, rel=0.05)


def test_a_sampled_cohort_is_refused() -> None:
    with pytest.raises(ValueError, match=r"FALDStrategy requires full participation .*cohort_size"):
        FALDStrategy(num_clients=4, cohort_size=2)
