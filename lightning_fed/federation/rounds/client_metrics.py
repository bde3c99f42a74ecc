"""Summarizes the values that clients' models reach on their own evaluation data."""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np


class ClientValues(NamedTuple):
    """One logged name: each client's value and number of samples, and the ``reduce_fx`` of ``self.log``."""

    values: dict[int, float]
    samples: dict[int, float]
    reduction: str


def personal_summary(logged: ClientValues, first_new: int) -> dict[str, float]:
    """What is logged for one metric, by the ending of its name.

    Args:
        logged: what the clients have logged.
        first_new: this client and all later ones take no part in training, and are reported separately.
    """
    values, samples, reduction = logged

    def reduced(clients: list[int]) -> float:
        if reduction != "mean":
            return float(getattr(np, reduction)([values[each] for each in clients]))
        return float(np.average([values[each] for each in clients], weights=[samples[each] for each in clients]))

    trained, new = [each for each in values if each < first_new], [each for each in values if each >= first_new]
    summary = {"/new_clients": reduced(new)} if new else {}
    trained = trained or new  # so that the user's name can be monitored
    ordered, tenth = np.sort([values[client] for client in trained]), math.ceil(len(trained) / 10)
    return summary | {
        "": reduced(trained),
        "/clients_mean": ordered.mean(),
        "/clients_std": ordered.std(),
        "/clients_min": ordered.min(),
        "/clients_max": ordered.max(),
        "/clients_bottom_tenth": ordered[:tenth].mean(),
        "/clients_top_tenth": ordered[-tenth:].mean(),
    }
