"""Where a run is, and what lasts only for its current round."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_fed.federation.clients.applied_rates import AppliedRates
from lightning_fed.federation.plan.joint_batch import JointBatch


def no_clients() -> np.ndarray:
    return np.array([], dtype=np.int64)


@dataclass(eq=False, repr=False)
class Position:
    """Only its methods change the round, the step and the epoch."""

    turns: np.ndarray = field(default_factory=no_clients)  # [N], before this round; usually one per phase and round
    round: int = 0  # completed rounds
    joint_index: int = 0  # completed joint steps of the current round
    epoch_start: int = 0  # the first round of the current epoch
    first_round: int = 0  # a rank that has received the state of a later round skips those before it
    previous_step: list[int] | None = None  # the round and index of the last completed joint step
    typical_step: dict[str, Any] = field(default_factory=dict, init=False)  # what a step without clients repeats
    is_resized: bool = False  # the clients or their numbers of minibatches have changed during the run

    joint_batch: JointBatch = field(default_factory=lambda: JointBatch(0, 0, False, []))  # the newest one
    applied_rates: AppliedRates = field(default_factory=AppliedRates)
    last_work: int = 0  # the round's joint steps up to this rank's last minibatch; idle ones miss rates set by hand
    most_steps: int | None = None  # the local steps after which the round has ended early
    dropped: np.ndarray = field(default_factory=no_clients)  # clients that were left out because they were not finite
    buffers_before: Tensor = field(default_factory=lambda: torch.empty(0))  # float buffers, if steps may be undone

    # By joint step and client: the loss and the recorded logs of local steps that were taken ahead of the Trainer.
    steps_taken: dict[int, dict[int, list[Any]]] = field(default_factory=dict)

    def visit(self, joint: JointBatch) -> None:
        """Go to any step of the current round."""
        self.joint_batch, self.joint_index = joint, joint.index

    def end_step(self, joint: JointBatch) -> None:
        self.joint_index, self.previous_step = joint.index + 1, [joint.round, joint.index]
        self.last_work = self.joint_index if joint.parts else self.last_work

    def end_round(self, turns: np.ndarray | int) -> None:
        self.turns += turns
        self.go_to(self.round + 1)

    def go_to(self, round: int, joint_index: int = 0, rates: AppliedRates | None = None) -> None:
        """Continue in another round, by default at its start."""
        self.round, self.joint_index, self.most_steps = round, joint_index, None
        self.applied_rates = AppliedRates() if rates is None else rates
        self.steps_taken, self.last_work = {}, 0

    def begin_epoch(self, round: int) -> None:
        self.epoch_start = round


@dataclass
class RoundStatus:
    """Flags that travel with a round's models (``rounds/status.py``)."""

    requests: dict[str, bool] = field(default_factory=dict)  # of this rank to all, such as to stop after a signal
    of_any: dict[str, bool] | None = None  # whether any rank has each request, or "own values"; None if not exchanged
