"""Handles a minibatch of one sample, which some client's last one is in most partitions."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partialmethod
from typing import Any

from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from lightning_fed._lightning import LightningModule, rank_zero_warn
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.joint_batch import ClientBatch
from lightning_fed.federation.plan.sources.loaders import batch_size_of


def may_skip(federation: Federation, part: ClientBatch) -> bool:
    sampler = federation.sampler
    has_remainder = sampler.sizes[part.client] % sampler.work.batch_size == 1
    has_trained = part.index or federation.position.previous_step  # else an error may have any cause
    return bool(has_remainder and has_trained and batch_size_of(part.batch) == 1)


def backward_or_skip(federation: Federation, part: ClientBatch, backward: Callable[[], Any]) -> Any:
    """Run a backward pass; that of ``cross_entropy`` fails after ``squeeze()``. A skipped one leaves no gradient."""
    if not (federation.bank.module.automatic_optimization and may_skip(federation, part)):
        return backward()
    before = [(each, None if each.grad is None else each.grad.clone()) for each in federation.bank.parameters]
    if results := skipping_remainder(federation, part, lambda: [backward()]):
        return results[0]
    for parameter, gradient in before:
        parameter.grad = gradient


def skipping_remainder(federation: Federation, part: ClientBatch, step: Callable[[], Any]) -> Any:
    """Run a step. If it fails on the one sample that a pass leaves over, as after ``squeeze()``, return None."""
    try:
        return step()
    except (RuntimeError, ValueError, IndexError, TypeError, AssertionError) as error:
        if not may_skip(federation, part):
            raise
        warnings.warn(
            f"training_step has failed on a client's last minibatch, which has one sample ({type(error).__name__}: "
            f"{error}). The client skips it. To leave out such minibatches, set drop_last=True in the training loader.",
            stacklevel=1,
        )


def unsynchronized_norms(module: LightningModule, has_replicas: bool) -> list[_BatchNorm]:
    """The batch normalization layers that see only this rank's samples."""
    synchronized = _BatchNorm if getattr(module.trainer.strategy, "_layer_sync", None) else nn.SyncBatchNorm
    layers = [part for part in module.modules() if isinstance(part, _BatchNorm)]
    return [layer for layer in layers if not (has_replicas and isinstance(layer, synchronized))]


@contextmanager
def with_running_statistics(layers: Sequence[_BatchNorm], context: AbstractContextManager[Any]) -> Iterator[None]:
    """Enter a context in which a layer that gets one value per channel works as in evaluation, or returns its bias."""
    with Patches() as patches, context:
        # A step may copy layers, and a patch of the instance would call the original.
        for kind in {type(layer) for layer in layers}:
            patches.set(kind, "forward", partialmethod(normalize, kind.forward))
        yield


def normalize(layer: _BatchNorm, forward: Callable[..., Tensor], input: Any, *args: Any, **kwargs: Any) -> Tensor:
    is_tracked = layer.running_mean is not None
    if (is_tracked and not layer.training) or not isinstance(input, Tensor) or input.numel() != layer.num_features:
        return forward(layer, input, *args, **kwargs)
    rank_zero_warn(
        "A client's minibatch has one sample, for which BatchNorm uses its running statistics, or returns its bias if "
        "it has none. To leave out such minibatches, set drop_last=True in the training loader."
    )
    if not is_tracked:  # two copies have the same statistics, and torch accepts them
        return forward(layer, input.repeat_interleave(2, dim=0), *args, **kwargs)[:1]
    with Patch(layer, "training", False):
        return forward(layer, input, *args, **kwargs)
