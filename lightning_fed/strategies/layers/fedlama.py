"""FedLAMA: layers on which clients agree are averaged less often (Lee, Zhang, Avestimehr, AAAI 2023)."""

from __future__ import annotations

from typing import Any, Literal

import torch
from torch import Tensor

from lightning_fed.checks import check_choice, check_counts
from lightning_fed.constraints import OptionConstraints
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.server.server import ServerStrategy


class FedLAMAStrategy(ServerStrategy):
    """Layer-wise adaptive aggregation: a round has ``interval`` training phases, with some layers averaged after each.

    From the second round on, layers with low discrepancy are averaged only once per round; see :func:`intervals`.

    Args:
        interval: number of training phases per round, phi. The paper uses 2 or 4.
        weighting: the client weights used in all averages.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    shared = ("tau",)
    looks_at_updates = True
    tau: Tensor

    def __init__(self, interval: int = 2, weighting: Literal["samples", "uniform"] = "samples", **server: Any) -> None:
        check_counts(interval=interval)
        check_choice("weighting", weighting, "samples", "uniform")
        self.interval = interval
        self.phases = tuple(f"part {number}" for number in range(interval))
        super().__init__(weighting=weighting, **server)

    def option_constraints(self) -> list[OptionConstraints]:
        """The constraints that the compatibility check applies to the options."""
        breaks = dict.fromkeys(("whole_rows", "own_steps"), "leave out {it}")
        return [OptionConstraints(type(self).__name__, breaks=breaks), *super().option_constraints()]

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        return torch.ones(len(self.sizes)) if name == "tau" else super().initial_state(name, zeros)

    @property
    def sizes(self) -> Tensor:
        """Number of elements in each layer, ``[layers]``."""
        return torch.tensor([layer.size for layer in self.federation.layers])

    def start_phase(self, phase: str, rows: Tensor, exchange: Exchange) -> None:
        if phase != self.phases[0]:
            now = (self.tau == 1).repeat_interleave(self.sizes).to(rows.device)
            y = rows[:, now]
            exchange.download(exchange.upload_mean(y, self.aggregation_weights(), self.x.dtype), y, self.cohort)
            rows[:, now] = y

    def server_step(self, rows: Tensor) -> None:
        u, here = self.upload(rows), self.federation.contributing_slots
        p = torch.from_numpy(self.aggregation_weights()[self.exchange.present[here]]).to(u)
        d = (p @ (rows[here] - u).square()).split(self.sizes.tolist())  # sum_k p_k (y_k - u)^2
        d = self.exchange.sum(torch.stack([layer.sum() for layer in d])).cpu() / self.tau
        self.tau = intervals(d, self.sizes, self.interval)
        self.move_to(u)


def intervals(d: Tensor, sizes: Tensor, phi: int) -> Tensor:
    """phi for the layers that clients agree on most, until their share of d exceeds the share of numbers in the others.

    Args:
        d: squared distance of clients from their mean, for the time since the layer was averaged, ``[layers]``.
        sizes: numbers in each layer.
        phi: the long interval; that of the others is 1.
    """
    order = (d / sizes).argsort()
    delta, lam = d[order].cumsum(0) / d.sum(), sizes[order].cumsum(0) / sizes.sum()
    tau = torch.ones(len(sizes))
    tau[order[: int((delta <= 1 - lam).sum()) + 1]] = phi
    return tau
