"""Runs the user's network on generated inputs, with the weights of any model.

Shapes: B = samples, D = elements of one input, K = classes.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only

from lightning_fed.checks import check_pairs
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.plan.randomness import Stream, derive_seed, seed_generators
from lightning_fed.second_pass import restored_requires_grad, untraced
from lightning_fed.strategies.personalized.class_aware import ClassAwareStrategy
from lightning_fed.strategies.personalized.step_changes import substituted


class Network:
    """The module's ``training_step`` as far as the head, in evaluation mode.

    Args:
        strategy: has the module.
        example: a minibatch. Only the shapes of its tensors are used.
        input_range: the interval of the module's inputs.

    Attributes:
        input_size: D.

    Raises:
        ValueError: unless the minibatch has exactly one tensor of inputs, of a floating-point type.
    """

    def __init__(self, strategy: ClassAwareStrategy, example: Any, input_range: tuple[float, float]) -> None:
        labels = strategy.head.label_entry(example)
        inputs = [x for x in tree_leaves(example) if isinstance(x, Tensor) and x.dim() > 1 and x is not labels]
        if len(inputs) != 1 or not inputs[0].is_floating_point():
            raise ValueError(
                f"{type(strategy).__name__} generates one floating-point input per sample, but a minibatch has "
                f"{[(list(each.shape), each.dtype) for each in inputs]}. Use FedGenStrategy, which generates features."
            )
        self._strategy, self._example, self.input_size = strategy, example, inputs[0][0].numel()
        self._input, (self._low, self._high) = inputs[0], input_range

    def __call__(self, model: Model, inputs: Tensor) -> Tensor:
        """The differentiable logits ``[B, K]`` for inputs ``[B, D]`` in [-1, 1], which are mapped to the range."""
        strategy, module = self._strategy, self._strategy.lightning_module
        assert module is not None
        inputs = self._low + (self._high - self._low) * (inputs + 1) / 2

        def replaced(tensor: Tensor) -> Tensor:
            shape = len(inputs), *tensor.shape[1:]
            return inputs.view(shape).to(tensor) if tensor is self._input else tensor.new_zeros(shape[: tensor.dim()])

        batch = tree_map_only(Tensor, replaced, self._example)
        with substituted(module, strategy.parameters_in(model.parameters) | strategy.buffers_in(model.buffers)):
            return strategy.head.read(module, batch, with_gradients=True).logits.to(inputs)

    def of_each(self, models: list[Model], inputs: Tensor) -> Tensor:
        """The same for several models, ``[models, B, K]``."""
        return torch.stack([self(model, inputs) for model in models])


@contextmanager
def server_network(strategy: ClassAwareStrategy, input_range: tuple[float, float]) -> Iterator[Network]:
    """Inside, gradients are enabled and random numbers are seeded; the module and the clients stay as they are."""
    module = strategy.lightning_module
    assert module is not None
    with strategy.bank.without_traces(), untraced(module), torch.enable_grad(), restored_requires_grad(module):
        seed_generators(derive_seed(Stream.SERVER, strategy.seed, strategy.round), module.device)
        example, _ = next(strategy._minibatches_of(strategy.exchange.clients[0]))
        yield Network(strategy, example, input_range)


def check_inputs(strategy: ClassAwareStrategy, input_range: tuple[float, float]) -> None:
    """Raise the errors of :class:`Network` before the first step."""
    if len(strategy.exchange.clients):
        with server_network(strategy, input_range):
            pass


def checked_range(input_range: tuple[float, float]) -> tuple[float, float]:
    """The argument; raises a ValueError unless it is an interval."""
    check_pairs("(-inf, inf)", input_range=input_range)
    if input_range[0] >= input_range[1]:
        raise ValueError(f"input_range={input_range!r} is empty. Pass the smallest value and then the largest.")
    return input_range
