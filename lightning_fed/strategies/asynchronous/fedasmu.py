"""FedASMU: models that arrive are mixed in by their age and the server's, and clients refresh theirs midway."""

from __future__ import annotations

import math
from typing import Any

from torch import Tensor

from lightning_fed.checks import check_counts, check_flags, check_numbers, given
from lightning_fed.federation.checks.settings import check_undecided
from lightning_fed.strategies.asynchronous.asynchronous import AsynchronousStrategy
from lightning_fed.strategies.asynchronous.timeline import Halves


class FedASMUStrategy(AsynchronousStrategy):
    """``x <- x + a (y_i - x)``; in the middle of its work ``y_i <- y_i + b (x - y_i)`` (Liu et al., AAAI 2024).

    a and b are ``w / (1 + w)`` of ``lam / (sqrt(t) s^sigma) + iota`` and ``gamma / sqrt(t) (1 - upsilon / sqrt(s))``;
    t is the number of the server's version and s the client's staleness, both from 1. The paper lets clients' losses
    adapt the coefficients, by formulas that it does not state; here they stay as they are given.

    Args:
        lam: initial weight of a fresh client model.
        sigma: exponent of the staleness discount.
        iota: long-run weight of a client model. The default is not from the paper; with 0, updates decay like ``1 /
            sqrt(t)``.
        gamma: initial weight of the global model in a client's refresh.
        upsilon: reduction of that weight at low staleness.
        max_staleness: staleness above which a client model is discarded; by default unlimited.
        refreshes: whether clients fetch the global model halfway. ``local_steps`` and ``local_epochs`` then apply to
            each half.
        **server: see :class:`~lightning_fed.strategies.asynchronous.asynchronous.AsynchronousStrategy`.
    """

    may_skip_updates = True  # models above max_staleness are discarded
    sends = "models"

    def __init__(
        self,
        lam: float = 1.0,
        sigma: float = 0.5,
        iota: float = 0.05,
        gamma: float = 1.0,
        upsilon: float = 0.5,
        max_staleness: int | None = None,
        refreshes: bool = True,
        **server: Any,
    ) -> None:
        check_numbers("[0, inf)", lam=lam, sigma=sigma, iota=iota, gamma=gamma, upsilon=upsilon)
        check_counts(0, **given(max_staleness=max_staleness))
        check_flags(refreshes=refreshes)
        check_undecided(server, weighting="models are weighted by staleness; use FedFixStrategy for client weights")
        super().__init__(weighting="uniform", **server)
        self.lam, self.sigma, self.iota, self.gamma, self.upsilon = lam, sigma, iota, gamma, upsilon
        self.max_staleness, self.refreshes = max_staleness, refreshes

    def new_timeline(self) -> Halves:
        limit = math.inf if self.max_staleness is None else self.max_staleness
        return Halves(self.num_clients, self.seconds_of, self.seconds_until_it_asks if self.refreshes else None, limit)

    def server_step(self, models: Tensor) -> None:
        t, s = self.moment.version + 1, 1 + self.staleness.max()
        w = self.lam / (math.sqrt(t) * s**self.sigma) + self.iota
        y = self.collect(models)
        if self.moment.is_step:
            self.move_to(self.x + w / (1 + w) * (y - self.x))

    def go_on(self, y: Tensor) -> Tensor:
        if not self.moment.is_midway:
            return self.x
        t, s = self.moment.version + 1, 1 + self.staleness.max()
        w = max(0.0, self.gamma / math.sqrt(t) * (1 - self.upsilon / math.sqrt(s)))
        return y + w / (1 + w) * (self.x - y)
