"""Tries out whether the user's loss pairs the head's outputs with the minibatch's labels, as a strategy does."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from lightning_fed._lightning import LightningModule, isolate_rng, rank_zero_warn
from lightning_fed.class_labels import labels_in, per_class
from lightning_fed.federation.module.dry_run import training_losses
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.module_state.generators import host_random_state
from lightning_fed.second_pass import isolated, on_gpu
from lightning_fed.strategies.layer_search import call_forward, example_batch, is_fitting, traced
from lightning_fed.strategies.personalized.head import Head

TRIALS = 4  # of a random step, which may mix samples only sometimes


def check_labels(strategy: FederatedStrategy, head: Head) -> None:
    """Warn before a new fit if it does not."""
    module = strategy.lightning_module
    if module is None or not is_fitting(module) or strategy._resume is not None:
        return
    with isolate_rng(include_cuda=on_gpu(module)):
        if (batch := example_batch(module, strategy)) is None:
            return
        for _ in range(TRIALS):
            state = host_random_state()
            result = traced(module, batch, partial(is_paired, module, head)).result
            if not result or state == host_random_state():
                break
        has_other_logits = traced(module, batch, partial(bypasses, module, head), evaluates=True).result
    if has_other_logits:
        rank_zero_warn(
            f"{type(strategy).__name__} takes the head's outputs as the predictions, but forward adds other logits to "
            "them. Concatenate the features, and use one nn.Linear for all logits."
        )
    if result is False:  # None if the step cannot run yet
        rank_zero_warn(
            f"{type(strategy).__name__} pairs the head's outputs with the minibatch's labels, but training_step "
            "trains them towards other classes. It may convert labels, mix or reorder samples, or call the network on "
            "other inputs too, and then this method uses wrong classes. Convert or sort in the dataset or in "
            "on_after_batch_transfer, and call the network once. If the labels are elsewhere, set label_key."
        )


def is_paired(module: LightningModule, head: Head, batch: Any) -> bool:
    """For the head's first call, which statistics read, and its last trained one, which loss terms read."""
    labels, calls = head.labels(batch).clone(), []

    def zeros(features: Tensor, logits: Tensor) -> Tensor:
        calls.append((features.detach(), torch.zeros_like(logits, requires_grad=torch.is_grad_enabled())))
        return calls[-1][1].clone()

    with head.tapped(zeros):
        loss = sum(tree_leaves(training_losses(module, batch)))
    trained = [call for call in calls if call[1].requires_grad]
    gradients = torch.autograd.grad(loss, [logits for _, logits in trained], allow_unused=True)  # type: ignore[arg-type]
    paired = [call[0] for call, gradient in zip(trained, gradients) if raises_labels(gradient, labels)]
    return all(any(torch.equal(call[0], each) for each in paired) for call in (calls[0], trained[-1]))


def bypasses(module: LightningModule, head: Head, batch: Any) -> bool:
    """Whether ``forward`` returns different logits for different samples although the head returns zeros."""
    with torch.no_grad(), head.tapped(lambda features, logits: torch.zeros_like(logits)) as tap:
        output = per_class(call_forward(module, batch))
    return output.shape == tap.logits.shape and not torch.allclose(output, output[:1], atol=1e-3, equal_nan=True)


def raises_labels(gradient: Tensor | None, labels: Tensor) -> bool:
    """At equal logits, a classification loss raises that of the label most. Other terms may outweigh it for a few."""
    if gradient is None or gradient.shape[:-1] != labels.shape:
        return False
    least, classes = per_class(gradient).min(dim=-1)
    return 4 * int(((least < 0) & (classes != labels)).sum()) <= len(labels)


def held_classes(strategy: FederatedStrategy, head: Head, client: int) -> np.ndarray:
    """Which of the head's outputs a client's labels use, bool ``[classes]``."""
    outputs = head.linear.out_features  # a single logit serves both classes
    return np.isin(np.arange(outputs), loaded_labels(strategy, head, client) if outputs > 1 else 0)


def loaded_labels(strategy: FederatedStrategy, head: Head, client: int) -> np.ndarray:
    """A client's labels as steps get them. Only if a transform or a hook converts them, all samples are loaded."""
    listed = np.empty(0)
    with suppress(ValueError):  # a minibatch may still tell, as one of graphs does
        listed = strategy.labels_of(client)
    with isolated(strategy._connected_module):
        batches = (batch for batch, _ in strategy._minibatches_of(client))
        batch = next(batches, None)
        try:
            first = head.labels(batch).cpu().numpy()
            start = listed[: len(first)]
            is_typical = len({*start}) > 1 or len({*listed}) == 1  # unlike the start of data that is sorted by class
            if (is_typical and np.array_equal(first, start)) or has_one_hot(batch, start, head.num_classes):
                return listed
            return np.concatenate([first, *(head.labels(each).cpu().numpy() for each in batches)])
        except ValueError:
            if not len(listed):
                raise
            warn_unless_second(batch, listed)
            return listed


def has_one_hot(batch: Any, labels: np.ndarray, classes: int) -> bool:
    """Whether a minibatch has these labels as probabilities, so that its integer vector is something else."""
    matrices = [each for each in tree_leaves(batch) if torch.is_tensor(each) and each.shape == (len(labels), classes)]
    return any(each.ge(0).all() and each.float().argmax(dim=1).tolist() == labels.tolist() for each in matrices)


def warn_unless_second(batch: Any, listed: np.ndarray) -> None:
    """A dataset's labels are taken from the end of a sample, which is wrong for ``(x, y, site)``."""
    with suppress(ValueError):
        if (second := labels_in(batch, 1).flatten().tolist()) != listed[: len(second)].tolist():
            rank_zero_warn(
                "The minibatch has several integer vectors, and the first is not taken as the classes. Set label_key "
                "to their position."
            )
