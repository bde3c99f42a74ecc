"""Forward gradients against the gradient itself."""

from __future__ import annotations

import pytest
import torch
from federations import silent_trainer
from torch import Tensor, nn

from lightning_fed import FedAvgStrategy
from lightning_fed.data import DigitsDataModule
from lightning_fed.modules import ForwardGradient


def estimate(module: ForwardGradient, batch: list[Tensor]) -> Tensor:
    module.zero_grad()
    module.training_step(batch, 0).backward()  # type: ignore[arg-type]
    return torch.cat([weight.grad.flatten() for weight in module.model.parameters()])  # type: ignore[union-attr]


def test_a_step_is_along_the_direction_as_far_as_the_loss_falls() -> None:
    """With one v, ``(g v) v``; over many v, g in the mean, and ``(P + 2) g^2`` in the mean square."""
    torch.manual_seed(0)
    network = nn.Sequential(nn.Flatten(), nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 2)).double()
    module = ForwardGradient(model=network, num_classes=2)
    module.log = lambda *args, **kwargs: None  # type: ignore[method-assign,assignment]
    batch = [torch.randn(5, 1, 2, 2).double(), torch.tensor([0, 1, 1, 0, 1])]
    loss = nn.functional.cross_entropy(network(batch[0]), batch[1])
    g = torch.cat([grad.flatten() for grad in torch.autograd.grad(loss, [*network.parameters()])])

    torch.manual_seed(1)
    v = torch.cat([torch.randn_like(weight).flatten() for weight in network.parameters()])
    torch.manual_seed(1)
    torch.testing.assert_close(estimate(module, batch), (g @ v) * v, rtol=0, atol=1e-12)

    drawn = torch.stack([estimate(module, batch) for _ in range(1000)])
    assert float((drawn.mean(dim=0) - g).norm() / g.norm()) < 2 * (len(g) / 1000) ** 0.5
    assert float(drawn.square().sum(dim=1).mean() / g.square().sum()) == pytest.approx(len(g) + 2, rel=0.25)


@pytest.mark.integration
def test_it_trains_alone_and_with_clients() -> None:
    for strategy in ("auto", FedAvgStrategy(num_clients=2, local_steps=5)):
        torch.manual_seed(0)
        module = ForwardGradient(model="mlp", directions=8, lr=0.01)
        trainer = silent_trainer(strategy, max_epochs=3)
        trainer.fit(module, DigitsDataModule(num_clients=2, batch_size=64))
        assert trainer.callback_metrics["train/loss"] < 2.4


def test_batchnorm_counts_a_minibatch_once():
    network = nn.Sequential(nn.Flatten(), nn.BatchNorm1d(4), nn.Linear(4, 2))
    module, images = ForwardGradient(model=network, num_classes=2, directions=3), torch.randn(5, 1, 2, 2)
    module.log = lambda *args, **kwargs: None
    assert estimate(module, [images, torch.tensor([0, 1, 1, 0, 1])]).all()
    torch.testing.assert_close(network[1].running_mean, 0.1 * images.flatten(1).mean(dim=0))
