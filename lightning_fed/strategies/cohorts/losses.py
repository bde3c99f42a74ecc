"""What clients lose with the server's model, before a round."""

from __future__ import annotations

from typing import Any, cast

import numpy as np

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.plan.participation import Course
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.second_pass import Measure, training_loss
from lightning_fed.strategies.server.server import ServerStrategy


def losses_of(clients: np.ndarray, course: Course, chosen: int) -> np.ndarray:
    """The mean loss of the server's model on the training data of some clients, float64 ``[clients]``.

    Each of them gets the model and sends a number. Counted is the model of those alone who will not train: the others
    get it in any case. Simulated time does not pass.

    Args:
        clients: whom to ask, sorted.
        course: the federation between two rounds.
        chosen: how many of them will train.

    Raises:
        ValueError: if there is no server's model, or no loss without training.
    """
    strategy = server_of(course, "Set cohort_size instead")
    exchange = strategy.exchange
    exchange.server_bytes += (len(clients) - chosen) * exchange.message_bytes(strategy.federation.rows)
    exchange.sent_bytes[clients] += 8
    losses: np.ndarray = strategy.ask_clients(clients, training_loss, strategy.x)
    if np.isnan(losses).any():
        rank_zero_warn(
            f"participation={type(strategy.participation).__name__} ranks some clients last, because training_step "
            "returns NaN for their data, or None for all of their minibatches."
        )
    return losses


def sample_losses_of(clients: np.ndarray, course: Course, loss: Measure | None) -> list[np.ndarray]:
    """The loss of the server's model on each training sample of the clients that are about to train; costs no bytes.

    Args:
        clients: sorted.
        course: the federation between two rounds.
        loss: maps the module and a minibatch to one loss per sample; None calls ``training_step`` on each sample.

    Raises:
        ValueError: as :func:`losses_of`.
    """
    strategy = server_of(course, "Pass loss=, a function that returns one loss per sample" if loss is None else None)
    batch_size = 1 if loss is None else strategy.sampler.work.batch_size
    losses: list[np.ndarray] = strategy.ask_samples(clients, loss or training_loss, strategy.x, batch_size)
    return losses


def server_of(course: Course, fix_of_manual: str | None) -> Any:
    """The strategy, which must have a global model; and automatic optimization, unless ``fix_of_manual`` is None."""
    strategy = cast(FederatedStrategy, course.algorithm)
    rule, has_server = type(strategy.participation).__name__, isinstance(strategy, ServerStrategy)
    if not has_server:
        raise ValueError(
            f"participation={rule} needs the losses of a global model, which {type(strategy).__name__} does not have. "
            "Use FedAvgStrategy or another strategy with a server."
        )
    if fix_of_manual is not None and not strategy._connected_module.automatic_optimization:
        raise ValueError(
            f"participation={rule} calls training_step to measure losses, which would train the model under manual "
            f"optimization. {fix_of_manual}."
        )
    return strategy
