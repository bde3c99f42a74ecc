"""Models as one client sees them on a sample of its own data: their hidden units and their BatchNorm statistics."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any

import torch
from torch import Tensor
from torchmetrics import Metric

from lightning_fed._lightning import LightningModule, isolate_rng, rank_zero_warn
from lightning_fed.alignment.groups import Group
from lightning_fed.alignment.trace import Trace
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.rounds.client_pass import each_client
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.second_pass import on_gpu, training_loss
from lightning_fed.strategies.norm_batches import normalized_batch_size, tracking_norms

Batches = list[tuple[Any, int]]  # with their sizes


class LocalView:
    """Runs the module's ``training_step`` in evaluation mode with other weights, and leaves no trace in the client.

    Args:
        strategy: whose client.
        client: of this rank.
        samples: about how many of its samples to use, in minibatches that are spread evenly over its data.
        measures: whether :meth:`statistics` will be used.
    """

    def __init__(self, strategy: FederatedStrategy, client: int, samples: int, *, measures: bool = False) -> None:
        assert strategy.lightning_module is not None
        self.strategy, self.module, self.client = strategy, strategy.lightning_module, client
        stride = math.ceil(len(strategy.shards[client]) / samples)
        self._norms = [*tracking_norms(self.module).values()]
        batch_size = normalized_batch_size(strategy, self._norms, "reset_statistics=False") if measures else None
        with isolate_rng(include_cuda=on_gpu(self.module)):
            self.batches: Batches = [*islice(strategy._minibatches_of(client, batch_size), 0, None, stride)]

    def groups(self, model: Model) -> list[Group]:
        """The model's hidden units, with their activations.

        Raises:
            ValueError: naming what the network has that a permutation cannot pass.
        """
        return self._traced(model, self.batches)[0].groups()

    def permuted(self, model: Model, groups: Sequence[Group], orders: Sequence[Tensor]) -> Model:
        """A copy of a model with its hidden units in these orders.

        Raises:
            ValueError: if the copy has other outputs or another loss on the first minibatch.
        """
        if all(torch.equal(order, torch.arange(len(order))) for order in orders):
            return model
        copy = Model(model.parameters.clone(), model.buffers.clone())
        tensors = self.strategy.parameters_in(copy.parameters) | self.strategy.buffers_in(copy.buffers)
        for group, order in zip(groups, orders, strict=True):
            group.permute_(tensors, order)
        traces = (self._traced(each, self.batches[:1]) for each in (model, copy))
        for before, now in zip(*([*trace.outputs, loss] for trace, loss in traces), strict=True):
            if (now - before).norm() > torch.finfo(before.dtype).eps ** (1 / 3) * before.norm().clamp(min=0.01):
                raise ValueError(
                    f"Permuting the hidden units of {type(self.module).__name__} has changed its output or loss, so "
                    "its step depends on their order. Use each weight only through its layer, or use GossipStrategy."
                )
        return copy

    def statistics(self, model: Model) -> Tensor:
        """The model's float buffers, with BatchNorm's statistics replaced by their means over the minibatches."""
        norms = self._norms
        batches = [(batch, size) for batch, size in self.batches if size > 1]  # one sample has no variance
        if not norms or not batches:
            return model.buffers

        def of_batch(module: LightningModule, batch: Any) -> Tensor:
            for layer in norms:
                layer.train().momentum = 1.0
            training_loss(module, batch)
            return self.strategy.bank.buffers.gather()

        momenta = [layer.momentum for layer in norms]
        try:
            return self._mean(of_batch, model, batches)
        finally:
            for layer, momentum in zip(norms, momenta):
                layer.momentum = momentum

    def _traced(self, model: Model, batches: Batches) -> tuple[Trace, Tensor]:
        """The trace of a model's steps, and their mean loss."""
        bank = self.strategy.bank
        names = {layer.name for layer in bank.buffer_layers}  # a hook may have removed some of their layers
        buffers = {name: each for name, each in self.module.named_buffers(remove_duplicate=False) if name in names}
        trace = Trace(dict(bank.named_parameters()), buffers)

        def of_batch(module: LightningModule, batch: Any) -> Tensor:
            with trace:
                loss = training_loss(module, batch)
            return torch.zeros((), device=module.device) if loss is None else loss

        return trace, self._mean(of_batch, model, batches)

    def _mean(self, function: Callable[[LightningModule, Any], Tensor], model: Model, batches: Batches) -> Tensor:
        federation, (row, buffers) = self.strategy.federation, model
        return each_client(federation, self.module, function, row, [self.client], lambda _: batches, buffers.clone())[0]


def check_viewable(strategy: FederatedStrategy, model: Model) -> None:
    """Raise a ValueError, before any training, if the hidden units of the module cannot be permuted."""
    assert strategy.lightning_module is not None
    if not strategy.lightning_module.automatic_optimization:
        raise ValueError(
            f"{type(strategy).__name__} runs training_step to read activations, which would train a module with "
            "automatic_optimization=False. Return the loss from training_step instead."
        )
    view = LocalView(strategy, strategy.exchange.clients.start, samples=1)
    trace = view._traced(model, view.batches)[0]
    groups = trace.groups()
    view.permuted(model, groups, [torch.arange(group.activations.shape[1]).roll(1) for group in groups])
    warn_of_unused_layers(view.module, trace.used, {group.activations.shape[1] for group in groups})


def warn_of_unused_layers(module: LightningModule, used: set[int], widths: set[int]) -> None:
    """Warn about a frozen layer that the step does not use, and whose input fits permuted units."""
    of_metrics = {id(each) for part in module.modules() if isinstance(part, Metric) for each in part.parameters()}
    for name, weight in module.named_parameters():
        is_unused = not weight.requires_grad and id(weight) not in used and id(weight) not in of_metrics
        if is_unused and weight.dim() and any(weight.shape[:2][-1] % width == 0 for width in widths):
            rank_zero_warn(
                f"Hidden units are reordered, but not the frozen {name!r}, which training_step does not use. If "
                "evaluation applies it to hidden units, call it in training_step too, which keeps their order."
            )
            return
