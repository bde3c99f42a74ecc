"""Retrains a linear classifier on Gaussian features."""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy, linear

from lightning_fed.class_labels import per_class
from lightning_fed.strategies.collapse.moments import ClassSums

BATCH_SIZE = 128


@torch.enable_grad()
def calibrate(
    head: Sequence[Tensor], sums: ClassSums, draws: int, epochs: int, lr: float, random: np.random.Generator
) -> list[Tensor]:
    """SGD from a head's weight and optional bias, on equally many draws for each class that has samples."""
    held = sums.counts.nonzero().flatten()
    noise = torch.from_numpy(random.normal(size=(len(held), draws, sums.means.shape[1])))
    features = (sums.means[held].unsqueeze(1) + noise @ sums.roots(unbiased=True)[held]).flatten(0, 1)
    labels = held.repeat_interleave(draws)
    parameters = [part.to("cpu", torch.float64, copy=True).requires_grad_() for part in head]
    for _ in range(epochs):
        for batch in torch.from_numpy(random.permutation(len(labels))).split(BATCH_SIZE):
            loss = cross_entropy(per_class(linear(features[batch], *parameters)), labels[batch])
            for parameter, gradient in zip(parameters, torch.autograd.grad(loss, parameters)):
                parameter.detach().sub_(gradient, alpha=lr)
    return [parameter.detach() for parameter in parameters]
