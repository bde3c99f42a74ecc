"""FedAMD: anchors measure gradients at the server's model, miners follow their mean (Wu et al., ICML 2023)."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from torch import Tensor

from lightning_fed.checks import check_numbers
from lightning_fed.federation.algorithm import Local
from lightning_fed.federation.checks.settings import listed_rules
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.federation.steps.rules import LocalRule
from lightning_fed.strategies.drift.gradient_change import GradientChange, warn_if_inexact
from lightning_fed.strategies.server.server import ServerStrategy


class FedAMDStrategy(ServerStrategy):
    """Miners: ``v <- v + g(y) - g(y')``, ``y <- y - eta v``, from v = G; y' is the y before, on the same minibatch.

    An anchor stays at x, and its mean gradient there becomes V_i. G is the mean of all V_i. All start as anchors.

    Args:
        anchors: probability that a sampled client is an anchor. The authors' 0.2 is too low for small cohorts.
        local_rule: additional rules that modify the local step.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    shared, own, sent_down = ("G",), ("V_i", "v", "last_y"), ("x", "G")
    needs_uniform_weights = needs_plain_steps = may_skip_updates = True  # a round without miners makes no update
    G: Tensor
    V_i: Tensor
    v: Tensor
    last_y: Tensor

    def __init__(
        self, anchors: float = 0.2, local_rule: LocalRule | list[LocalRule] | None = None, **server: Any
    ) -> None:
        check_numbers("(0, 1)", anchors=anchors)
        super().__init__(local_rule=[GradientChange(self.before), *listed_rules(local_rule)], **server)
        self.anchors = anchors

    def cohort_of_phase(self, phase: str, cohort: np.ndarray, round: int) -> np.ndarray:
        return cohort if round > 0 else np.arange(self.num_clients)

    @property
    def miners(self) -> np.ndarray:
        """Mask of the clients that are miners if sampled in this round; the others are anchors. Bool ``[N, 1]``."""
        draws = np.random.default_rng(derive_seed(Stream.ROLE, self.seed, self.round)).random((self.num_clients, 1))
        return (draws >= self.anchors) & (self.round > 0)

    def before(self, clients: Sequence[int]) -> tuple[Tensor, Tensor]:
        """y' of each of these clients, ``[M, P]``, and whether it is a miner, bool ``[M]``."""
        return self.last_y[[*map(self.bank.slot, clients)]], self.x.new_tensor(self.miners[[*clients], 0]) > 0

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        super().start_round(rows, buffers, exchange)
        warn_if_inexact(self, self.anchors)
        self.v = self.x.new_tensor(self.miners[exchange.present]) * self.G
        self.last_y = self.x.expand_as(self.v).clone()

    def correct(self, g: Tensor, y: Tensor, local: Local) -> None:
        mines = g.new_tensor(self.miners[[*local.clients]])
        self.v[local.slots] += g
        y = y if local._part is None else y.where(local._part(), self.last_y[local.slots])
        self.last_y[local.slots] = y.where(mines > 0, self.x)
        g.copy_(mines * self.v[local.slots])

    def server_step(self, rows: Tensor) -> None:
        sends, miners = np.isin(np.arange(self.num_clients), self.contributors), self.miners[:, 0]
        measured = self.here > self.x.new_tensor(self.miners[self.exchange.present])
        self.V_i += (change := (self.v / self.steps - self.V_i).where(measured, 0))
        self.G = self.G + self.exchange.upload_mean(change, (sends & ~miners) / self.num_clients)
        if (sends & miners).any():
            self.move_to(self.upload(rows, weights=sends & miners))

    def on_train_end(self) -> None:
        super().on_train_end()
        self._step_check.warn_if_untrained()
