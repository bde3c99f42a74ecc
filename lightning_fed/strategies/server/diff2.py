"""DIFF2: private gradient descent on clipped gradient differences (Murata and Suzuki, ICML 2023)."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from lightning_fed.checks import check_counts, check_numbers, given
from lightning_fed.constraints import OptionConstraints
from lightning_fed.federation.checks.settings import check_undecided
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.server.aggregation import PrivateMean
from lightning_fed.strategies.server.diff2_noise import smoothness_for
from lightning_fed.strategies.server.server import ServerStrategy


class DIFF2Strategy(ServerStrategy):
    """DIFF2-GD with user-level privacy: clients send the change of their gradient, which needs less noise.

    A client's gradient g_i is the mean over its local steps, so one step on all its data gives the exact one. Every T
    rounds v restarts from the private mean of the g_i, clipped to ``privacy.clip``. In between it adds the private mean
    of their changes, clipped to ``C_2 ||x_r - x_(r-1)||``. Without ``privacy`` this is gradient descent.

    Args:
        restart_every: T; 1 is DP gradient descent.
        smoothness: C_2, a bound on the clients' smoothness constants. By default, one at which the noise stays small.
        server_lr: eta in ``x <- x - eta v``.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.

    Raises:
        ValueError: if a setting is out of range, or clients are sampled.
    """

    shared, own = ("v", "x_before"), ("g_before",)
    needs_uniform_weights = needs_plain_steps = True
    v: Tensor
    x_before: Tensor
    g_before: Tensor

    def __init__(
        self, *, restart_every: int = 4, smoothness: float | None = None, server_lr: float = 0.1, **server: Any
    ) -> None:
        check_counts(restart_every=restart_every)
        check_numbers("(0, inf)", server_lr=server_lr, **given(smoothness=smoothness))
        if server.get("max_update_norm") is not None:
            check_undecided(server, max_update_norm="use privacy, which clips the gradients")
        super().__init__(**server)
        self.restart_every, self.smoothness, self.server_lr = restart_every, smoothness, server_lr

    def option_constraints(self) -> list[OptionConstraints]:
        itself, *others = super().option_constraints()
        # What a client carries over enters its next message before that is clipped, so the bound holds.
        breaks = {name: fix for name, fix in itself.breaks.items() if name != "one_update"}
        needs = {**itself.needs, "full_participation": "each client subtracts its gradient of the last round"}
        return [replace(itself, needs=needs, breaks=breaks), *others]

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        if self.privacy is not None:
            noise = self.privacy.noise_multiplier * len(self.x) ** 0.5 / self.num_clients
            self._smoothness = smoothness_for(self.smoothness, noise, self.server_lr, self.restart_every)

    def server_step(self, rows: Tensor) -> None:
        g = -self.updates(rows) / self.rate_sums
        restarts = self.round % self.restart_every == 0
        messages = g.clone() if restarts else g - self.g_before
        self.g_before.copy_(torch.where(self.here > 0, g, self.g_before))
        if isinstance(self.aggregation, PrivateMean):
            distance = float((self.x.double() - self.x_before).norm())
            self.aggregation.clip = self.aggregation.privacy.clip if restarts else self._smoothness * distance
        mean = self.aggregation.of(messages, torch.zeros_like(self.x), self.aggregation_weights(), self.federation)
        self.v = (mean if restarts else self.v + mean).to(self.x)
        self.x_before = self.x.clone()
        self.move_to(self.x - self.server_lr * self.v)
