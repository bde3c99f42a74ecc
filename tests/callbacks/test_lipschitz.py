"""Bounds of the local Lipschitz constant where it is known, and around each other where it is not."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from lightning_fed.callbacks.geometry.lipschitz import interval_bound, sampled_bound


def layers_of(name: str) -> tuple[nn.Sequential, torch.Tensor]:
    torch.manual_seed(0)
    if name == "mlp":
        hidden = nn.Sequential(nn.Linear(16, 16), nn.LeakyReLU())
        made = nn.Sequential(nn.Linear(4, 16), nn.ReLU(), hidden, nn.Linear(16, 3))
        return made.double().eval(), torch.randn(5, 4).double()
    convolution = nn.Sequential(nn.Conv2d(2, 4, 3, stride=2, padding=1), nn.BatchNorm2d(4), nn.Tanh(), nn.AvgPool2d(2))
    made = nn.Sequential(convolution, nn.Flatten(), nn.Dropout(), nn.Linear(16, 3), nn.Sigmoid()).double()
    made(torch.randn(9, 2, 8, 8).double())  # statistics of BatchNorm
    return made.eval(), torch.randn(5, 2, 8, 8).double()


def test_of_a_linear_map_both_are_the_largest_row_sum() -> None:
    layer = nn.Linear(3, 2)
    layer.weight.data = torch.tensor([[1.0, -2.0, 0.5], [3.0, 0.0, 0.1]])
    x = torch.randn(4, 3)
    assert sampled_bound(layer, x, 0.5, points=2).tolist() == pytest.approx([3.5] * 4)
    assert interval_bound(nn.Sequential(layer), x, 0.5).tolist() == pytest.approx([3.5] * 4)


def test_by_hand_where_one_unit_may_switch() -> None:
    """``relu(x) + relu(2 - x)`` at 0.5: the slope is 0 where both are on, and -1 below 0."""
    network = nn.Sequential(nn.Linear(1, 2), nn.ReLU(), nn.Linear(2, 1))
    for layer, weight, bias in ((network[0], [[1.0], [-1.0]], [0.0, 2.0]), (network[2], [[1.0, 1.0]], [0.0])):
        layer.weight.data, layer.bias.data = torch.tensor(weight), torch.tensor(bias)
    x = torch.tensor([[0.5]])
    assert float(interval_bound(network, x, 0.4)) == 0 == float(sampled_bound(network, x, 0.4, points=20))
    assert float(interval_bound(network, x, 0.6)) == 1 == float(sampled_bound(network, x, 0.6, points=200))


@pytest.mark.parametrize("name", ["mlp", "convolutions"])
def test_the_truth_lies_between_them(name: str) -> None:
    layers, x = layers_of(name)
    jacobian = torch.stack([torch.func.jacrev(lambda one: layers(one[None])[0])(one) for one in x])
    exact = jacobian.abs().flatten(2).sum(dim=2).amax(dim=1)
    for bound in (sampled_bound(layers, x, 1e-9, 1), interval_bound(layers, x, 1e-12)):
        torch.testing.assert_close(bound, exact, rtol=1e-8, atol=0)
    last = exact
    for epsilon in (0.01, 0.1, 0.5):
        upper = interval_bound(layers, x, epsilon)
        assert (upper >= sampled_bound(layers, x, epsilon, points=50) - 1e-12).all() and (upper >= last - 1e-12).all()
        last = upper


def test_a_parametrized_layer_gets_no_wrong_bound() -> None:
    layers = nn.Sequential(nn.utils.parametrizations.weight_norm(nn.Linear(2, 2)))
    with pytest.raises(TypeError, match="pruned or parametrized"):
        interval_bound(layers, torch.zeros(1, 2), 0.1)


def test_a_layer_without_a_rule_is_named() -> None:
    with pytest.raises(TypeError, match="interval arithmetic is not implemented for GroupNorm"):
        interval_bound(nn.Sequential(nn.GroupNorm(1, 4)), torch.zeros(1, 4), 0.1)
