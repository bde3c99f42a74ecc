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
from lightning_fed.class_labels import per_class
from lightning_fed.federation.module.dry_run import training_losses
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.module_state.generators import host_random_state
from lightning_fed.second_pass import isolated, on_gpu
from lightning_fed.strategies.layer_search import example_batch, is_fitting, traced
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
    if result is False:  # None if the step cannot run yet
        rank_zero_warn(
            f"{type(strategy).__name__} pairs the head's outputs with the minibatch's labels, but training_step "
            "trains them towards other classes. It may convert labels, mix or reorder samples, or call the network on "
            "other inputs too, and then this method uses wrong classes. Convert or sort in the dataset or in "
            "on_after_batch_transfer, and call the network once."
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
    listed = strategy.labels_of(client)
    with isolated(strategy._connected_module), suppress(ValueError):  # it is unclear which entry holds them
        loaded = (head.labels(batch).cpu().numpy() for batch, _ in strategy._minibatches_of(client))
        if not np.array_equal(first := next(loaded, listed), listed[: len(first)]):
            return np.concatenate([first, *loaded])
    return listed
