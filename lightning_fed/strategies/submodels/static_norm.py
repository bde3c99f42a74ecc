"""Static BatchNorm: the global model's statistics are measured on clients' data instead of tracked in training.

Shapes: F = elements of float buffers.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _BatchNorm

from lightning_fed._lightning import LightningModule, rank_zero_warn
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.federation.plan.randomness import Stream, permutation
from lightning_fed.federation.rounds.client_pass import each_client
from lightning_fed.second_pass import MissingForward, training_loss
from lightning_fed.strategies.norm_batches import normalized_batch_size
from lightning_fed.strategies.personalized.head import Head, HeadReached
from lightning_fed.strategies.server.server import ServerStrategy


def updated_norms(strategy: ServerStrategy, buffers: Tensor, norms: dict[str, _BatchNorm]) -> dict[str, _BatchNorm]:
    """Those whose statistics a contributor has changed in this round, and which the module thus has not frozen."""
    slots = [*map(strategy.bank.slot, strategy.exchange.share_of(strategy.contributors).tolist())]
    changed = strategy.buffers_in((buffers[slots] != strategy.server_buffers.to(buffers)).any(dim=0))
    names = [name for name in norms if f"{name}.running_var" in changed]  # not a layer that was added during the fit
    if not names:
        return {}
    counts = strategy.exchange.sum(torch.stack([changed[f"{name}.running_var"].any() for name in names]).double())
    return {name: norms[name] for name, count in zip(names, counts.tolist()) if count}


def read_inputs(
    module: LightningModule, batch: Any, head: Head, norms: dict[str, _BatchNorm], read: Callable[[str, Tensor], None]
) -> None:
    """Pass each layer's name and inputs ``[channels, values]`` to ``read``, also if ``forward`` is called directly."""
    unread = {*norms}

    def forward(name: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        others = unread - {name}
        unread.clear()  # `read` may end the pass
        read(name, (*args, *kwargs.values())[0].detach().transpose(0, 1).flatten(1).double())
        unread.update(others)
        return original(*args, **kwargs)

    with torch.compiler.set_stance("force_eager"), Patches() as patches:
        for name, layer in norms.items():
            patches.wrap(layer, "forward", partial(forward, name))
        head.read(module, batch)
        try:
            if unread:  # they follow the head
                with suppress(HeadReached), torch.no_grad(), module.trainer.precision_plugin.train_step_context():
                    training_loss(module, batch)
        except Exception as error:
            if unread:
                rank_zero_warn(
                    f"HeteroFL cannot measure the statistics of {min(unread)!r}: in evaluation mode, training_step "
                    f"raises {type(error).__name__}. If predictions use that layer, let the step run in that mode."
                )


def measured_buffers(strategy: ServerStrategy, head: Head, norms: dict[str, _BatchNorm]) -> Tensor:
    """The server's buffers ``[F]`` with the global model's mean minibatch statistics on the contributors' data."""

    def measure(found: dict[str, Tensor], name: str, x: Tensor) -> None:
        """Record the minibatch's statistics, and normalize with them as in training."""
        layer: Any = norms[name]
        variance, mean = torch.var_mean(x, dim=1, correction=0)
        layer.running_mean.copy_(mean)
        layer.running_var.copy_(variance)
        found[f"{name}.running_mean"].copy_(mean)
        found[f"{name}.running_var"].copy_(variance * x.shape[1] / max(x.shape[1] - 1, 1))

    def of_batch(module: LightningModule, batch: Any) -> Tensor:
        buffers = strategy.server_buffers.to(module.device, torch.float64, copy=True)
        read_inputs(module, batch, head, norms, partial(measure, strategy.buffers_in(buffers)))
        return buffers

    exchange, before = strategy.exchange, strategy.server_buffers
    sizes = {client: len(strategy.shards[client]) for client in strategy.contributors.tolist()}
    total, count = torch.zeros_like(before, dtype=torch.float64), before.new_zeros(1, dtype=torch.float64)
    mine = exchange.share_of(strategy.contributors).tolist()
    shards: list[Any] = [*strategy.shards]
    for client in mine if strategy.sampler.work.shuffle else ():  # minibatches of sorted data have too little variance
        order = permutation(sizes[client], Stream.CLIENT_PASS, strategy.seed, strategy.round, client)
        shards[client] = torch.as_tensor(shards[client])[order].numpy()
    batch_size = normalized_batch_size(strategy, norms.values(), "pool_statistics=True")
    load = partial(strategy._minibatches_of, batch_size=batch_size)
    mean_of = partial(each_client, strategy.federation, strategy._connected_module, of_batch, strategy.x)
    with Patch(strategy.federation.data, "shards", shards):
        for client in mine:
            with suppress(MissingForward):  # training_step has skipped all its minibatches
                total += sizes[client] * mean_of([client], load, before.clone())[0]
                count += sizes[client]
    total, count = exchange.sum(torch.cat([total, count])).tensor_split([-1])
    head.check_called(count.item())
    return (total / count).to(before)


def pooled_buffers(strategy: ServerStrategy, head: Head, norms: dict[str, _BatchNorm]) -> Tensor:
    """The server's buffers ``[F]`` with the mean and variance of each layer's inputs over all clients' data.

    A layer's inputs depend on the statistics before it, so each pass ends at the first layer that has none yet.
    """
    buffers, pending = strategy.server_buffers.clone(), dict(norms)
    sums = buffers.new_zeros(3, len(buffers), dtype=torch.float64, device=strategy.root_device)  # of 1, x and x^2

    def measure(name: str, x: Tensor) -> None:
        for total, value in zip(into[name], (x.new_tensor(x.shape[1]), x.sum(dim=1), x.square().sum(dim=1))):
            total.add_(value)
        raise HeadReached

    def of_batch(module: LightningModule, batch: Any) -> float:
        with suppress(MissingForward):  # training_step has skipped the minibatch
            read_inputs(module, batch, head, pending, measure)
        return 0.0

    def entries(matrix: Tensor) -> dict[str, list[Tensor]]:
        rows = [*map(strategy.buffers_in, matrix)]
        return {name: [row[f"{name}.running_mean"] for row in rows] for name in pending}

    into = entries(sums)
    while pending:
        sums.zero_()
        strategy.each_client(of_batch, strategy.x, buffers=buffers.clone())
        totals, named = strategy.exchange.sum(sums.to(buffers.device)), strategy.buffers_in(buffers)
        if not totals[0].any():  # the others do not run
            break
        for name, (n, first, second) in entries(totals).items():
            if n.any():
                named[f"{name}.running_mean"].copy_(first / n)
                named[f"{name}.running_var"].copy_((second - first.square() / n).clamp(min=0) / (n - 1).clamp(min=1))
                del pending[name]
    return buffers
