"""A trial of the user's step: clipping bounds a sample's influence only if it changes no other sample's gradient."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from copy import deepcopy
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, nll_loss
from torch.overrides import TorchFunctionMode

from lightning_fed._lightning.patches import Patch
from lightning_fed.federation.extensions.sample_privacy.gradients import PrivateGradients
from lightning_fed.federation.extensions.sample_privacy.poisson import ClientData
from lightning_fed.federation.plan.randomness import seed_generators

SAMPLES = 7


class WeightedMeans(TorchFunctionMode):
    """Rejects a mean with class weights, which a trial misses if its samples happen to have one class."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        is_weighted_mean = kwargs.get("weight") is not None and kwargs.get("reduction") == "mean"
        if function in (cross_entropy, nll_loss) and is_weighted_mean and not args[1].is_floating_point():
            raise ValueError(
                "A sample's gradient depends on the other samples of its minibatch, because the loss divides by the "
                "sum of their class weights; this voids sample_privacy. Use reduction='none', and then .mean()."
            )
        return function(*args, **kwargs)


def check_independence(gradients: PrivateGradients, data: ClientData, step: Callable[[Any], Any]) -> None:
    """Compare the gradient of one sample in several minibatches. Nothing is trained; the generators are reseeded.

    Args:
        gradients: of the module.
        data: of a client.
        step: runs ``training_step`` on a collated minibatch.

    Raises:
        ValueError: if it depends on the other samples or their number, or Opacus misses a part of it.
    """
    device, dataset = gradients.parameters[0].device, data.dataset
    chosen = data.indices[np.linspace(0, len(data.indices) - 1, SAMPLES).astype(int)].tolist()
    first, *others = dataset.samples_at(chosen)

    def gradient_beside(samples: list[Any], seed: int = 0) -> Tensor:
        seed_generators(seed, device)
        batch = dataset.collate_of_user([deepcopy(sample) for sample in (first, *samples)])
        gradients.per_sample(lambda: step(batch), 1 + len(samples))
        return torch.cat([vars(parameter)["grad_sample"][0].flatten() for parameter in gradients.parameters])

    def differ(one: Tensor, other: Tensor) -> bool:
        tolerance = 1e-3 if device.type == "cpu" else 1e-2  # GPUs may multiply in TF32
        return bool((one - other).norm() > tolerance * max(float(other.norm()), 1e-2 * gradients.privacy.clip))

    with ExitStack() as stack:
        stack.callback(gradients.clear)
        for layer in gradients.module.modules():
            if isinstance(layer, nn.modules.dropout._DropoutNd):
                stack.enter_context(Patch(layer, "training", False))
        with WeightedMeans():
            among_others = gradient_beside(others)
        check_complete(gradients, differ)
        among_copies = gradient_beside([first] * len(others))
        if differ(among_others, among_copies):
            raise ValueError(
                "A sample's gradient depends on the other samples of its minibatch, which voids sample_privacy. Use a "
                "plain mean of per-sample losses, without batch statistics, mixup, or a division by the sum of class "
                "weights or the number of tokens."
            )
        is_random = differ(gradient_beside([first] * len(others), seed=1), among_copies)
        if not is_random and differ(gradient_beside([first]), among_copies):
            raise ValueError(
                "A sample's gradient depends on the size of its minibatch, which voids sample_privacy. Make the loss "
                f"the {gradients.privacy.loss_reduction} over the samples, or change loss_reduction."
            )


def check_complete(gradients: PrivateGradients, differ: Callable[[Tensor, Tensor], bool]) -> None:
    """Raise a ValueError if the per-sample gradients do not add up to the gradient of the loss."""
    reduce = torch.mean if gradients.privacy.loss_reduction == "mean" else torch.sum
    # Opacus also trains the padding row of an embedding.
    padded = {id(each.weight) for each in gradients.module.modules() if getattr(each, "padding_idx", None) is not None
              and isinstance(each, nn.Embedding)}  # fmt: skip
    for name, parameter in gradients.trainable.items():
        if parameter.grad is None or id(parameter) in padded:
            continue
        if differ(reduce(vars(parameter)["grad_sample"], dim=0), parameter.grad):
            raise ValueError(
                f"{name!r} enters the loss outside the forward pass of its layer, where Opacus computes no per-sample "
                "gradient. Use it only by calling its layer, and replace a weight penalty with weight_decay."
            )
