"""What clients lose with the server's model, before a round."""

from __future__ import annotations

from typing import Any

import numpy as np

from lightning_fed.federation.plan.participation import Course
from lightning_fed.second_pass import training_loss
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
    strategy: Any = course.algorithm
    rule, has_server = type(strategy.participation).__name__, isinstance(strategy, ServerStrategy)
    if not has_server:
        raise ValueError(
            f"participation={rule} needs the losses of a global model, which {type(strategy).__name__} does not have. "
            "Use FedAvgStrategy or another strategy with a server."
        )
    if not strategy.lightning_module.automatic_optimization:
        raise ValueError(
            f"participation={rule} calls training_step to measure losses, which would train the model under manual "
            "optimization. Set cohort_size instead."
        )
    exchange = strategy.exchange
    exchange.server_bytes += (len(clients) - chosen) * exchange.message_bytes(strategy.federation.rows)
    exchange.sent_bytes[clients] += 8
    losses: np.ndarray = strategy.ask_clients(clients, training_loss, strategy.x)
    return losses
