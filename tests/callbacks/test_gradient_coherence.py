"""Coherence and noise scale against what is known of the gradients."""

from __future__ import annotations

import math
from typing import Any

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import Classifier, clients, loaders, samples, silent_trainer
from torch import Tensor, nn
from torch.utils.data import DataLoader, IterableDataset

from lightning_fed import GossipStrategy
from lightning_fed.callbacks import GradientCoherence
from lightning_fed.callbacks.geometry.gradient_coherence import coherence


@pytest.mark.parametrize(
    ("gradients", "m_coherence", "noise_scale"),
    [
        (torch.eye(5), 1, math.inf),
        (torch.ones(5, 3), 5, 0),
        (torch.tensor([[1.0, 2.0], [-1.0, -2.0]]), 0, math.inf),
        (torch.tensor([[3.0, 1.0], [3.0, -1.0]]), 1.8, 0.25),
        (torch.zeros(4, 2), math.nan, math.nan),
    ],
    ids=["orthogonal", "equal", "cancelling", "by hand", "none"],
)
def test_known_gradients(gradients: Tensor, m_coherence: float, noise_scale: float) -> None:
    found = coherence([g[:1], g[1:]] for g in gradients.double())
    assert found == pytest.approx((m_coherence, noise_scale), rel=1e-12, nan_ok=True)


def test_the_noise_scale_is_that_of_unbiased_estimates() -> None:
    gradients = 0.3 + torch.randn(50, 10, generator=torch.Generator().manual_seed(0)).double()
    variance = np.cov(gradients.numpy().T).trace()
    square = (gradients.numpy().mean(axis=0) ** 2).sum() - variance / 50
    assert coherence([g] for g in gradients).noise_scale == pytest.approx(variance / square, rel=1e-12)


def by_hand(module: Classifier, inputs: Tensor, labels: Tensor) -> float:
    """From the gradients of the model in evaluation mode, all at once, in float64."""
    module = module.double().eval()
    weights = {name: value.detach() for name, value in module.net.named_parameters()}

    def loss(weights: dict[str, Tensor], features: Tensor, label: Tensor) -> Tensor:
        logits = torch.func.functional_call(module.net, weights, features[None])
        return nn.functional.cross_entropy(logits, label[None])

    each = torch.func.vmap(torch.func.grad(loss), in_dims=(None, 0, 0))(weights, inputs.double(), labels)
    rows = torch.cat([value.flatten(1) for value in each.values()], dim=1).numpy()
    return float(np.square(rows.sum(axis=0)).sum() / np.square(rows).sum())


@pytest.mark.parametrize("strategy", ["auto", "gossip"])
def test_a_measurement_is_that_of_the_final_model(strategy: str) -> None:
    shards = clients(4)
    size = len(shards.dataset)
    chosen: Any = "auto" if strategy == "auto" else GossipStrategy(num_clients=4)
    monitor = GradientCoherence(num_samples=size)
    module = Classifier()
    silent_trainer(chosen, callbacks=[monitor]).fit(module, *loaders(shards.dataset if chosen == "auto" else shards))
    assert [done for done, _ in monitor.curves["m_coherence"]] == [0, 1, 2, 3]
    assert monitor.curves["m_coherence"][-1][1] == pytest.approx(by_hand(module, *shards.dataset.tensors), rel=1e-4)


def test_an_iterable_data_set_in_batches_is_refused() -> None:
    class Stream(IterableDataset[Any]):
        def __iter__(self) -> Any:
            return iter(samples(60))

    trainer: pl.Trainer = silent_trainer("auto", callbacks=[GradientCoherence()])
    with pytest.raises(ValueError, match=r"per-sample gradients, but data='train' comes in batches of 8.*data="):
        trainer.fit(Classifier(), DataLoader(Stream(), 8))
