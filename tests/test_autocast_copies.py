"""Freeing autocast's copies of weights changes no number."""

from contextlib import nullcontext

import pytest
import torch
from saved_weights import saved_weights
from torch import nn
from torch.utils.checkpoint import checkpoint

from lightning_fed.autocast_copies import FreeAutocastCopies


def in_float32(layer, x):
    with torch.autocast("cpu", enabled=False):
        return layer(x)


def penalty(layer, x):
    return torch.autograd.grad(layer(x).square().sum(), x, create_graph=True)[0]


LINEAR = lambda: nn.Linear(6, 6)  # noqa: E731
FREED = {  # each has a weight of 36 numbers
    "linear, written in place": (LINEAR, lambda layer, x: layer(x).relu_()),
    "view": (LINEAR, lambda layer, x: x @ layer.weight.T),
    "keyword": (LINEAR, lambda layer, x: nn.functional.linear(x, weight=layer.weight)),
    "einsum": (LINEAR, lambda layer, x: torch.einsum("bti,oi->bto", x, layer.weight)),
    "convolution": (lambda: nn.Conv1d(4, 3, 3), lambda layer, x: layer(x)),
    "attention": (lambda: nn.MultiheadAttention(6, 2), lambda layer, x: layer(x, x, x)[0]),
}
OTHERS = {
    "without autocast": (LINEAR, in_float32),
    "einsum of one": (LINEAR, lambda layer, x: x @ torch.einsum("io->oi", layer.weight)),
    "attention weights": (FREED["attention"][0], lambda layer, x: layer(x, x, x)[1]),
    "checkpoint": (LINEAR, lambda layer, x: checkpoint(layer, x, use_reentrant=False)),
    "reentrant checkpoint": (LINEAR, lambda layer, x: checkpoint(layer, x, use_reentrant=True)),
    "second derivative": (LINEAR, penalty),
    "compiled": (LINEAR, lambda layer, x: torch.compile(layer, backend="eager", fullgraph=True)(x)),
}


def forward(make, call, is_trained, mode):
    torch.manual_seed(0)
    layer, x = make().requires_grad_(is_trained), torch.randn(5, 4, 6, requires_grad=True)
    with torch.autocast("cpu"), mode():
        return call(layer, x), [x, *layer.parameters()]


@pytest.mark.parametrize("is_trained", [True, False])
@pytest.mark.parametrize("name", FREED | OTHERS)
def test_outputs_and_gradients_are_those_of_autocast(name, is_trained):
    results = []
    for mode in (nullcontext, FreeAutocastCopies):
        output, leaves = forward(*(FREED | OTHERS)[name], is_trained, mode)
        with mode():
            output.square().sum().backward()
        results.append([output, *(leaf.grad for leaf in leaves)])
    torch.testing.assert_close(*results, rtol=0, atol=0)


@pytest.mark.parametrize("is_trained", [True, False])
@pytest.mark.parametrize("name", FREED)
def test_no_copy_is_held_after_the_forward_pass(name, is_trained):
    for mode, expected in ((nullcontext, 1), (FreeAutocastCopies, 0)):
        with saved_weights(36) as count:
            forward(*FREED[name], is_trained, mode)
        assert count() == expected
