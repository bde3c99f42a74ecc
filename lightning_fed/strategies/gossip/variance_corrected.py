"""Variance-corrected model averaging, against the vanishing variance of averages of unrelated models.

Shapes: N = clients, C = clients on this rank, T = weight tensors.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from lightning_fed.federation.checks.settings import check_undecided
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.module_state.precision import state_dtype
from lightning_fed.strategies.gossip.independent import IndependentGossipStrategy
from lightning_fed.topology import Topology, TopologyName

EPSILON = 1e-6


class VarianceCorrectedStrategy(IndependentGossipStrategy):
    """Gossip that rescales each averaged weight tensor to the mean variance of the tensors in the average.

    With ``A = sum_j w_ij x_j`` and ``s = sum_j w_ij Var(x_j)``, the new tensor is ``mean(A) + c (A - mean(A))``, where
    ``c = max(1, sqrt(s / (Var(A) + 1e-6)))``. Parameters with fewer than two dimensions, such as biases, are only
    averaged. The correction matters if clients do not share an initialization.

    Args:
        topology: the communication topology, or the short name of a topology that needs no arguments.
        independent_init: whether each client starts from its own random model.
        **gossip: see :class:`~lightning_fed.strategies.gossip.gossip.GossipStrategy`.
    """

    def __init__(
        self, topology: Topology | TopologyName = "ring", *, independent_init: bool = False, **gossip: Any
    ) -> None:
        check_undecided(gossip, robust="the correction is that of a weighted mean, so use GossipStrategy")
        super().__init__(topology=topology, independent_init=independent_init, robust=None, **gossip)

    def gossip(self, rows: Tensor, exchange: Exchange, step: int) -> None:
        layers, dtype = self.federation.layers, state_dtype(rows)
        tensors = rows.split([layer.size for layer in layers], dim=1)
        weights = [tensor for layer, tensor in zip(layers, tensors) if len(layer.shape) > 1]
        if not weights:
            return self.average(rows, exchange, step)
        # A receiver can compute these from the models that it gets, so they do not count as communication.
        variances_NT = torch.zeros(self.num_clients, len(weights), dtype=torch.float64)
        variances_CT = torch.stack([x.to(dtype).var(dim=1, correction=0) for x in weights], dim=1)
        variances_NT[exchange.present] = variances_CT.to(variances_NT)
        s_CT = (self.sparse_weights(step) @ exchange.sum(variances_NT).numpy())[exchange.present]
        self.average(rows, exchange, step)
        for A, s in zip(weights, torch.from_numpy(s_CT).to(variances_CT).split(1, dim=1)):
            variance, mean = torch.var_mean(A.to(dtype), dim=1, correction=0, keepdim=True)
            c = (s / (variance + EPSILON)).sqrt().clamp(min=1)
            A += (c - 1) * (A - mean)
