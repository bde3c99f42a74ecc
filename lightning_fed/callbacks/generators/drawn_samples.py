"""Samples of a generator in the middle of its training, without a trace in it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import Tensor

from lightning_fed._lightning import Callback, LightningModule, ModelParallelStrategy, Trainer, rank_zero_warn
from lightning_fed.callbacks.geometry.feature_pass import is_elastic

if TYPE_CHECKING:
    from lightning_fed.modules.diffusion import DiffusionModule


def diffusion_module(module: LightningModule, callback: Callback) -> DiffusionModule:
    """The module that is trained, which samples can be drawn from.

    Raises:
        ValueError: if it is no diffusion module.
    """
    for name in ("sample", "generator", "last_step"):
        if not hasattr(module, name):
            raise ValueError(
                f"{type(callback).__name__} needs a module of lightning_fed.modules.diffusion, but "
                f"{type(module).__name__} has no `{name}`."
            )
    return cast("DiffusionModule", module)


def drawable_module(module: LightningModule, callback: Callback) -> DiffusionModule:
    """The same, of which a callback can draw samples by itself.

    Raises:
        ValueError: if it is no diffusion module, or its network reads text.
    """
    found = diffusion_module(module, callback)
    if found.generator.text_shapes:
        raise ValueError(
            f"{type(callback).__name__} does not support text-conditional networks. Remove the callback and generate "
            "samples with module.sample(num, text=...)."
        )
    return found


def speaks(trainer: Trainer) -> bool:
    """Whether this rank takes part in a measurement: all do, but where ranks may die, one speaks for all."""
    return trainer.is_global_zero or not is_elastic(trainer)


def samples_together(trainer: Trainer) -> bool:
    """Whether weights are sharded, so that no rank can draw samples unless all do."""
    return isinstance(trainer.strategy, ModelParallelStrategy)


def labels_in_turn(module: DiffusionModule, start: int, stop: int) -> Tensor | None:
    """Class labels of the samples start to stop, all classes taking turns; None for a network without classes."""
    classes = module.generator.num_classes
    return None if classes is None else torch.arange(start, stop) % classes


def sampled_in_batches(
    trainer: Trainer,
    module: DiffusionModule,
    num: int,
    batch_size: int,
    steps: int | None,
    seed: int,
    share: tuple[int, int] = (0, 1),
) -> Iterator[tuple[Tensor, Tensor | None]]:
    """Draw samples under the Trainer's precision, each batch with a seed of its own.

    Args:
        trainer: whose precision.
        module: to draw from.
        num: samples of all ranks together.
        batch_size: of a call; together with the seed it decides which samples these are, not the number of ranks.
        steps: number of sampling steps; None for the module's own default.
        seed: of the first batch.
        share: ``(rank, ranks)``: each rank draws every ranks-th batch.

    Yields:
        images ``[batch_size, C, H, W]``, the last ones perhaps fewer, and their classes if the network knows any.
    """
    num_batches = -(-num // batch_size)
    for number in range(share[0], num_batches, share[1]):
        start = number * batch_size
        stop = min(start + batch_size, num)
        labels = labels_in_turn(module, start, stop)
        with trainer.precision_plugin.forward_context():
            images = module.sample(stop - start, labels, steps, seed + number)
        yield images, labels  # outside the context, which would otherwise apply to the caller too
    if samples_together(trainer) and 0 < num_batches % share[1] <= share[0]:  # others have one batch more
        with trainer.precision_plugin.forward_context():
            module.sample(1, None, steps, seed)


def warn_of_imbalance(labels: list[Any], num_classes: int) -> None:
    """Warn if the classes in some batches of real samples are further from uniform than chance explains."""
    if not (labels and all(isinstance(each, Tensor) and each.ndim == 1 for each in labels)):
        return
    counts = torch.cat(labels).unique(return_counts=True)[1]
    total_variation = (counts / counts.sum() - 1 / num_classes).clamp(min=0).sum()
    if total_variation > 0.1 + 0.5 * (num_classes / counts.sum()).sqrt():
        rank_zero_warn(
            "Classes are generated equally often, but the real samples are imbalanced, so even a perfect generator "
            "is at a distance from them. Pass data='val' with a balanced validation set."
        )
