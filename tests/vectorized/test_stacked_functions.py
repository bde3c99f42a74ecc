"""Functions that are treated below vmap give each client what it would get alone."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from lightning_fed.features.vectorized.below_vmap import for_each_client
from lightning_fed.features.vectorized.stacked_functions import ClientGenerators, StackedFunctions

SEEDS = [11, 22, 33]


def assert_each_gets_its_own(function: Callable[..., Tensor], *tensors: Tensor) -> None:
    """Values, and gradients of the first tensor, of three clients in one step and one by one."""
    with StackedFunctions(3, ClientGenerators(lambda: SEEDS, torch.device("cpu"))):
        (together,) = for_each_client(lambda *own: [function(*own)], tensors)
    alone = []
    for seed, own in zip(SEEDS, zip(*tensors, strict=True), strict=True):
        torch.manual_seed(seed)
        alone.append(function(*own))
    torch.testing.assert_close(together, torch.stack(alone), rtol=0, atol=1e-12)
    if tensors[0].requires_grad:
        gradients = [torch.autograd.grad(values.sum(), tensors[0])[0] for values in (together, torch.stack(alone))]
        torch.testing.assert_close(*gradients, rtol=0, atol=1e-12)


def numbers(*shape: int) -> Tensor:
    return torch.randn(*shape, dtype=torch.float64, generator=torch.Generator().manual_seed(0)).requires_grad_()


LABELS = torch.tensor([[0, 1, 2, 3, 0], [2, 2, 1, 0, 3], [-100, 1, 3, 3, 2]])


@pytest.mark.parametrize("settings", [{}, {"label_smoothing": 0.2}, {"ignore_index": 2}, {"reduction": "sum"}])
def test_cross_entropy(settings: dict[str, Any]) -> None:
    labels = LABELS.clamp(min=0) if "ignore_index" in settings else LABELS
    assert_each_gets_its_own(partial(F.cross_entropy, **settings), numbers(3, 5, 4), labels)


@pytest.mark.parametrize("shape", [(7,), (5, 7), (2, 5, 7)])
@pytest.mark.parametrize("has_bias", [True, False])
def test_linear_layers(shape: tuple[int, ...], has_bias: bool) -> None:
    biases = [numbers(3, 4)] if has_bias else []
    assert_each_gets_its_own(F.linear, numbers(3, *shape), numbers(3, 4, 7), *biases)
    assert_each_gets_its_own(lambda w, x: F.linear(x, w), numbers(3, 4, 7), numbers(3, *shape))


def test_batch_norm_updates_the_statistics_of_each_client() -> None:
    x, mean, variance = numbers(3, 6, 4, 2), torch.zeros(3, 4).double(), torch.ones(3, 4).double()
    own = [mean.clone(), variance.clone()]
    assert_each_gets_its_own(lambda x: F.batch_norm(x, None, None, training=True), x)
    with StackedFunctions(3, ClientGenerators(lambda: SEEDS, torch.device("cpu"))):
        for_each_client(lambda x, m, v: [F.batch_norm(x, m, v, training=True)], [x, mean, variance])
    for number in range(3):
        F.batch_norm(x[number], own[0][number], own[1][number], training=True)
    torch.testing.assert_close([mean, variance], own, rtol=0, atol=1e-12)


AFTER_A_CONVOLUTION = {
    "nothing": lambda y: y,
    "max pooling": lambda y: F.max_pool2d(y.relu(), 2),
    "indices": lambda y: y.mean() * F.max_pool2d(y, 2, return_indices=True)[1],
    "mean pooling": lambda y: F.avg_pool2d(y, 3, stride=1, padding=1),
    "adaptive pooling": lambda y: F.adaptive_avg_pool2d(y, 1),
    "view": lambda y: F.max_pool2d(y, 2).view(len(y), -1).cumsum(1),
    "batch norm": lambda y: F.batch_norm(y, None, None, training=True).relu(),
    "group norm": lambda y: F.group_norm(y, 2).relu(),
    "dropout": lambda y: F.dropout(y, 0.4),
    "dropout in place": lambda y: y + F.dropout(y, 0.4, inplace=True),
    "dropout2d": lambda y: F.dropout2d(y, 0.5),
    "a write through a view": lambda y: (y.view(len(y), -1)[:, ::3].zero_(), y.relu())[1],
    "a write through flatten": lambda y: (y.flatten(1).mul_(2), F.max_pool2d(y, 2))[1],
    "a write behind a view": lambda y: (y.view(len(y), -1), y.relu_())[0],
    "a view without gradient": lambda y: (torch.no_grad()(y.flatten)(1), y * y)[1],
    "a residual": lambda y: F.dropout((y.tanh() * 2).add_(y), 0.4),
    "dropout of tokens": lambda y: F.dropout(y.flatten(2).transpose(1, 2), 0.4),
    "concatenation": lambda y: F.dropout(torch.cat([y, y.relu()], dim=1), 0.4),
    "noise": lambda y: y * torch.randn_like(y),
    "filled noise": lambda y: y * torch.empty_like(y).uniform_(),
}


@pytest.mark.parametrize(
    ("name", "is_channels_last"), [*((name, False) for name in AFTER_A_CONVOLUTION), ("a residual", True)]
)
def test_layers_after_a_convolution_do_not_notice_its_layout(name, is_channels_last):
    def network(w, x, b):
        x = x.movedim(1, -1).contiguous().movedim(-1, 1) if is_channels_last else x
        return AFTER_A_CONVOLUTION[name](F.conv2d(x, w, b))

    assert_each_gets_its_own(network, numbers(3, 4, 2, 3, 3), numbers(3, 5, 2, 6, 6), numbers(3, 4))


@pytest.mark.parametrize(
    "settings", [{}, {"stride": 2, "padding": 1}, {"padding": "same", "dilation": 2}, {"groups": 2}]
)
def test_convolutions(settings):
    weights = numbers(3, 6, 4 // settings.get("groups", 1), 3, 3)
    assert_each_gets_its_own(partial(F.conv2d, **settings), numbers(3, 2, 4, 6, 6), weights)


@pytest.mark.parametrize("samples", [1, 2])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_gradients_through_batch_norm_and_pooling_between_convolutions(samples, dtype):
    def loss(w, x):
        y = F.batch_norm(F.conv2d(x, w), None, None, w[:, 0, 0, 0], training=True)
        y = F.max_pool2d(F.conv2d(y.relu(), w, padding=1), 2)
        return [F.avg_pool2d(F.batch_norm(y, None, None, training=True), 2).sin().flatten().cumsum(0).sum()]

    w, x = numbers(3, 4, 4, 3, 3).to(dtype), numbers(3, samples, 4, 10, 10).to(dtype)
    with StackedFunctions(3, ClientGenerators(lambda: SEEDS, torch.device("cpu"))):
        (together,) = for_each_client(loss, [w, x])
    alone = sum(loss(*own)[0] for own in zip(w, x))
    torch.testing.assert_close(
        *(torch.autograd.grad(each.sum(), w) for each in (together, alone)), rtol=1e-3, atol=1e-3
    )


@pytest.mark.parametrize("is_frozen", [False, True])
@pytest.mark.parametrize(("samples", "side"), [(1, 5), (2, 3), (2, 5), (2, 35)])
def test_group_norm_after_a_convolution(samples, side, is_frozen):
    def network(w, x):
        y = F.group_norm(F.conv2d(x.detach(), w.detach() if is_frozen else w), 2, w[:, 0, 0, 0], w[:, 1, 1, 1])
        return y.relu().flatten(1).sin().mean(1)

    assert_each_gets_its_own(network, numbers(3, 8, 2, 3, 3), numbers(3, samples, 2, side, side))


@pytest.mark.parametrize("side", [8, 40])
def test_group_norm_is_accurate_for_a_large_mean(side):
    def network(w, x, b):
        return F.group_norm(F.conv2d(x, w, b + 1000), 2)

    tensors = numbers(3, 4, 2, 3, 3).float(), numbers(3, 2, 2, side, side).float(), numbers(3, 4).float()
    with StackedFunctions(3, ClientGenerators(lambda: SEEDS, torch.device("cpu"))):
        together = for_each_client(network, tensors)
    torch.testing.assert_close(together, torch.stack([*map(network, *tensors)]), rtol=0, atol=1e-3)


ATTENTION = nn.MultiheadAttention(8, 2, dropout=0.5, batch_first=True).double()
RANDOM: dict[str, Callable[[Tensor], Tensor]] = {
    "dropout": lambda x: F.dropout(x, 0.4) + F.dropout(x, 0.4),
    "dropout in place": lambda x: F.dropout(x * 1.0, 0.4, inplace=True),
    "dropout1d": lambda x: F.dropout1d(x, 0.5),
    "alpha dropout": lambda x: F.alpha_dropout(x, 0.4, training=True),
    "new tensors": lambda x: x + torch.randn(8).double() + torch.rand_like(x) + torch.randint(0, 9, (2, 8)),
    "filled in place": lambda x: x + x.detach().clone().normal_() + torch.zeros_like(x).uniform_(),
    "bernoulli": lambda x: x * torch.bernoulli(x.detach().sigmoid()),
    "gumbel": lambda x: F.gumbel_softmax(x, tau=0.5),
    "attention": lambda x: ATTENTION(x[None], x[None], x[None])[0],
    "scaled attention": lambda x: F.scaled_dot_product_attention(x[None], x[None], x[None], dropout_p=0.3),
}


@pytest.mark.parametrize("name", RANDOM)
def test_clients_draw_what_they_would_draw_alone(name: str) -> None:
    assert_each_gets_its_own(RANDOM[name], numbers(3, 2, 8))


def test_drawing_leaves_the_generator_as_it_was() -> None:
    torch.manual_seed(5)
    before = torch.get_rng_state()
    with StackedFunctions(3, ClientGenerators(lambda: SEEDS, torch.device("cpu"))):
        for_each_client(lambda x: [F.dropout(x)], [torch.ones(3, 4)])
    assert torch.equal(torch.get_rng_state(), before)


def test_a_random_function_of_another_kind_is_an_error() -> None:
    with pytest.raises(RuntimeError, match="random"), StackedFunctions(3, ClientGenerators(list, torch.device("cpu"))):
        for_each_client(lambda x: [torch.ops.aten.rand_like(x)], [torch.ones(3, 4)])
