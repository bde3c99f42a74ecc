"""Networks are compared by what they compute: known likenesses, and what must not matter."""

from __future__ import annotations

import copy

import pytest
import torch
from documentation import ROOT, example, execute
from torch import nn

from lightning_fed.merging import functional_distances, match_units
from lightning_fed.merging.likeness import gradient_field


def network(seed: int, hidden: int = 12) -> nn.Sequential:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(5, hidden), nn.ReLU(), nn.Dropout(), nn.Linear(hidden, 3)).double()


def test_equal_functions_are_at_distance_zero() -> None:
    one = network(0)
    permuted, doubled = copy.deepcopy(one), copy.deepcopy(one)
    order = torch.randperm(12)
    permuted[0].weight.data, permuted[0].bias.data = one[0].weight[order].data, one[0].bias[order].data
    permuted[3].weight.data = one[3].weight[:, order].data
    for value in doubled[3].parameters():
        value.data = 2 * value.data
    x, labels = torch.randn(20, 5).double(), torch.arange(20) % 3
    found = functional_distances([one, permuted, doubled, network(1), network(2, hidden=7)], x, labels)
    assert found[:3, :3].abs().max() < 1e-12 and one.training
    torch.testing.assert_close(found, found.T)
    assert found[:3, 3:].min() > 0.2 and found[3, 4] > 0.2


def test_a_field_ends_with_the_difference_of_the_logits() -> None:
    smooth = nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 3)).double()
    x, labels = torch.randn(6, 5).double(), torch.arange(6) % 3
    gained = (smooth(x) - smooth(torch.zeros_like(x))).gather(1, labels[:, None]).squeeze(1)
    torch.testing.assert_close(gradient_field(smooth, x, labels, steps=20)[:, -1].sum(dim=1), gained)


@pytest.mark.integration
def test_the_example_of_the_documentation_runs() -> None:
    page = ROOT / "docs/guides/merging.md"
    given = {"images": torch.randn(9, 5).double(), "labels": torch.arange(9) % 3}
    names = execute(page, example(page, "likeness"), one=network(0), other=network(1), third=network(2), **given)
    assert names["distances"].shape == (3, 3) and len(names["pairs"].one) == 12


def test_units_are_found_again() -> None:
    draw = torch.Generator().manual_seed(0)
    one, noise = torch.randn(500, 6, generator=draw), torch.randn(500, 6, generator=draw)
    order = torch.tensor([3, 0, 5, 1, 4, 2])
    found = match_units(one, (one + 0.5 * noise)[:, order])
    assert torch.equal(order[found.other], found.one) and found.one.tolist() == list(range(6))
    assert float(found.correlation.mean()) == pytest.approx(1.25**-0.5, abs=0.01)

    one[:, 2] = 7  # a dead unit
    smaller = match_units(one, one[:, :3])
    assert smaller.correlation.tolist() == pytest.approx([1, 1, 0], abs=1e-12)
