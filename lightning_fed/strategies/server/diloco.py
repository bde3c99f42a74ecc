"""DiLoCo: many steps of AdamW inside, Nesterov's momentum outside (Douillard et al. 2023, Algorithm 1)."""

from __future__ import annotations

from functools import partial
from typing import Any, Literal

from torch import Tensor
from torch.optim import SGD

from lightning_fed.checks import check_counts, check_numbers
from lightning_fed.federation.checks.settings import check_undecided
from lightning_fed.strategies.server.server import ServerStrategy
from lightning_fed.strategies.weights.client_weights import ClientWeights


class DiLoCoStrategy(ServerStrategy):
    """``d = x - mean y;  m <- mu m + d;  x <- x - lr (d + mu m)``; the module's optimizer, AdamW, keeps its state.

    Args:
        local_steps: H, the number of local steps per round.
        outer_lr: learning rate of the outer optimizer.
        outer_momentum: Nesterov momentum mu of the outer optimizer.
        weighting: the client weights; the paper uses shards of equal size.
        optimizer_state: whether to ``"keep"`` or ``"reset"`` the clients' optimizer state between rounds.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    supports_fault_tolerance = is_plain_average = supports_sharding = supports_sample_privacy = True
    supports_secure_aggregation = True

    def __init__(
        self,
        local_steps: int = 500,
        outer_lr: float = 0.7,
        outer_momentum: float = 0.9,
        weighting: Literal["samples", "uniform"] | ClientWeights = "uniform",
        optimizer_state: Literal["reset", "keep"] = "keep",
        **server: Any,
    ) -> None:
        check_counts(local_steps=local_steps)
        check_numbers("(0, inf)", outer_lr=outer_lr)
        check_numbers("[0, 1)", outer_momentum=outer_momentum)
        check_undecided(server, server_optimizer="set outer_lr and outer_momentum, or use FedAvgStrategy")
        super().__init__(
            local_steps=local_steps,
            weighting=weighting,
            optimizer_state=optimizer_state,
            server_optimizer=partial(SGD, lr=outer_lr, momentum=outer_momentum, nesterov=outer_momentum > 0),
            **server,
        )

    def server_step(self, rows: Tensor) -> None:
        self.move_to(self.upload(rows))
