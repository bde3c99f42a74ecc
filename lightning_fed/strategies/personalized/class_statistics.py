"""Per-class statistics of the features that clients' models compute on their own training data.

Shapes: C = clients on this rank that have rows, K = classes, B = samples of a minibatch, d = features.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import one_hot

from lightning_fed._lightning import LightningModule
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.module_state.precision import state_dtype
from lightning_fed.second_pass import MissingForward
from lightning_fed.strategies.personalized.head import Head, Tap

# From a minibatch's features and logits, and its one-hot labels [B, K], to sums per class [K, D].
ClassSums = Callable[[Tap, Tensor], Tensor]


def feature_sums(tap: Tap, classes: Tensor) -> Tensor:
    """The sum of each class's features, ``[K, d]``."""
    return classes.T @ tap.features


def class_statistics(
    strategy: FederatedStrategy,
    head: Head,
    clients: np.ndarray,
    *,
    sums: ClassSums = feature_sums,
    width: int | None = None,
    model: Model | None = None,
) -> tuple[Tensor, Tensor]:
    """One pass in evaluation mode over the training data of some clients.

    Args:
        strategy: whose clients.
        head: a linear one.
        clients: of any rank, sorted; this rank evaluates its share.
        sums: what is added up.
        width: D, the width of its result; by default d.
        model: to use instead of each client's own.

    Returns:
        The sums ``[C, K, D]`` and the samples per class ``[C, K, 1]``; zero for other clients.
    """
    bank, num_classes = strategy.bank, head.num_classes

    def of_batch(module: LightningModule, batch: Any) -> Tensor:
        tap = head.read(module, batch)
        classes = one_hot(head.labels(batch, tap), num_classes).to(tap.features)
        return torch.cat([sums(tap, classes), classes.sum(0).unsqueeze(1)], dim=1) / len(classes)

    shape = len(bank.present), num_classes, (head.linear.in_features if width is None else width) + 1
    totals = torch.zeros(shape, dtype=state_dtype(bank.shared_rows), device=bank.rows_device)
    mine: Sequence[int] = strategy.exchange.share_of(clients).tolist()
    parameters, buffers = model or (None, None)
    for client in mine:
        with suppress(MissingForward):  # training_step has skipped all its minibatches
            (mean,) = strategy.each_client(of_batch, parameters, [client], buffers)
            totals[bank.slot(client)] = mean * len(strategy.shards[client])
    return totals[..., :-1], totals[..., -1:]
