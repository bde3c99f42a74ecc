"""The monitor finds the network that runs in the loss, and measures it."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from federations import Classifier, clients, loaders, samples, silent_trainer
from torch import Tensor, nn

from lightning_fed import FedAvgStrategy
from lightning_fed.callbacks import LocalLipschitz
from lightning_fed.callbacks.geometry.lipschitz import interval_bound, sampled_bound


@pytest.mark.parametrize("strategy", ["auto", "fedavg"])
def test_a_measurement_is_that_of_the_final_model(strategy: str) -> None:
    monitor, module = LocalLipschitz(epsilon=1e-6, batch_size=200), Classifier()
    chosen: Any = "auto" if strategy == "auto" else FedAvgStrategy(num_clients=4)
    silent_trainer(chosen, callbacks=[monitor]).fit(module, *loaders(clients(4)))
    inputs = clients(4).dataset.tensors[0]  # fewer than a batch, so all of them
    network = module.net.eval()
    expected = {
        "lower": float(sampled_bound(network, inputs, 0.0, points=1).mean()),
        "upper": float(interval_bound(network, inputs, 1e-6).mean()),
    }
    assert monitor.curves.keys() == {"lower", "upper"}
    for name, value in expected.items():
        assert monitor.curves[name][-1] == (3, pytest.approx(value, rel=1e-3))


class Wrapped(Classifier):
    """Its forward does more than its layers, of which one has no rule."""

    def __init__(self) -> None:
        super().__init__()
        self.net[1] = nn.GroupNorm(2, 16)

    def forward(self, features: Tensor) -> Tensor:
        return 2 * self.net(features)


def test_without_an_upper_bound_the_reason_is_told_once(caplog: pytest.LogCaptureFixture) -> None:
    whole, part = LocalLipschitz(epsilon=1e-6), LocalLipschitz(epsilon=1e-6, network="net", prefix="net")
    with caplog.at_level("INFO"):
        silent_trainer("auto", callbacks=[whole, part]).fit(Wrapped(), *loaders(samples(40)))
    assert caplog.text.count("logs no lipschitz/upper: interval arithmetic is not implemented for Wrapped") == 1
    assert caplog.text.count("logs no net/upper: interval arithmetic is not implemented for GroupNorm") == 1
    for (_, twice), (_, once) in zip(whole.curves["lower"], part.curves["lower"], strict=True):
        assert twice == pytest.approx(2 * once, rel=1e-3)


def test_what_has_no_slope_is_refused() -> None:
    class Tokens(Classifier):
        def __init__(self) -> None:
            super().__init__()
            self.embedding = nn.Embedding(2, 12)
            self.unused = nn.Linear(2, 2)

        def forward(self, features: Tensor) -> Tensor:
            return self.net(self.embedding((features[:, 0] > 0).long()))

    def refused(message: str, **settings: Any) -> None:
        with pytest.raises(ValueError, match=message):
            silent_trainer("auto", callbacks=[LocalLipschitz(**settings)]).fit(Tokens(), *loaders(samples(40)))

    refused(r"inputs of Embedding are torch\.int64.*after the embedding")
    refused("no layer of Linear runs in the loss", network="unused")
    refused("no layer 'nets'", network="nets")
    monitor = LocalLipschitz(network="net")
    silent_trainer("auto", callbacks=[monitor]).fit(Tokens(), *loaders(samples(40)))
    assert monitor.curves["lower"][-1][1] > 0 and torch.isfinite(torch.tensor(monitor.curves["upper"][-1][1]))
