"""Lets BatchNorm train on a minibatch of one sample, which some client's last one is in most partitions."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from lightning_fed._lightning import LightningModule, rank_zero_warn
from lightning_fed._lightning.patches import Patch, Patches


def unsynchronized_norms(module: LightningModule, has_replicas: bool) -> list[_BatchNorm]:
    """The batch normalization layers with running statistics that see only this rank's samples."""
    synchronized = _BatchNorm if getattr(module.trainer.strategy, "_layer_sync", None) else nn.SyncBatchNorm
    layers = [part for part in module.modules() if isinstance(part, _BatchNorm) and part.running_mean is not None]
    return [layer for layer in layers if not (has_replicas and isinstance(layer, synchronized))]


@contextmanager
def with_running_statistics(layers: Sequence[_BatchNorm], context: AbstractContextManager[Any]) -> Iterator[None]:
    """Enter a context in which a layer that gets one value per channel works as in evaluation."""
    with Patches() as patches, context:
        for layer in layers:
            patches.wrap(layer, "forward", partial(normalize, layer))
        yield


def normalize(layer: _BatchNorm, forward: Callable[..., Tensor], input: Any, *args: Any, **kwargs: Any) -> Tensor:
    if not (layer.training and isinstance(input, Tensor) and input.numel() == layer.num_features):
        return forward(input, *args, **kwargs)
    rank_zero_warn(
        "A client's minibatch has one sample, for which BatchNorm uses its running statistics. To leave out such "
        "minibatches, set drop_last=True in the training loader."
    )
    with Patch(layer, "training", False):
        return forward(input, *args, **kwargs)
