"""Each client's mean learning rate in a round. Clients differ if the rate changes and some finish early."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.step_counts import active_clients

StepWeight = Callable[[np.ndarray], np.ndarray]


def mean_rates(federation: Federation, clients: np.ndarray, weight: StepWeight | None = None) -> np.ndarray:
    """The mean rate of each parameter group, ``[clients, groups]``, or ``[groups]`` if it was constant.

    Args:
        federation: whose current round.
        clients: of any rank; an idle one gets the mean of the whole round.
        weight: maps k / K to the weight of a client's step k of K; by default all are equal.
    """
    table = federation.position.applied_rates.table(federation.bank.training.optimizers)[
        : federation.position.most_steps or None
    ]
    if (table == table[0]).all():
        return table[0]
    active = active_clients(federation.sampler, federation.round)[:, clients]
    active[:, ~active[: len(table)].any(axis=0)] = True
    weights = active * (1.0 if weight is None else weight((active.cumsum(axis=0) - 1) / active.sum(axis=0)))
    means = [np.average(table, axis=0, weights=of_client) for of_client in weights[: len(table)].T]
    return np.reshape(means, (len(clients), table.shape[1]))


def per_element(federation: Federation, rates: np.ndarray) -> Tensor:
    """Expand rates ``[..., groups]`` to ``[..., P]``; positive, like :attr:`ClientBank.rates`."""
    bank = federation.bank
    groups = [group for optimizer in bank.training.optimizers for group in optimizer.param_groups]
    if rates.tolist() == [float(group["lr"]) for group in groups]:
        return bank.rates  # cached
    group_of = {id(parameter): number for number, group in enumerate(groups) for parameter in group["params"]}
    like = bank.shared_rows
    of_groups, result = like.new_tensor(rates), like.new_zeros((*rates.shape[:-1], like.shape[1]))
    for parameter, columns in zip(bank.parameters, result.split([layer.size for layer in bank.shared_layers], dim=-1)):
        if id(parameter) in group_of:
            columns.copy_(of_groups[..., group_of[id(parameter)], None])
    return result.abs_().clamp_(min=torch.finfo(like.dtype).tiny)
