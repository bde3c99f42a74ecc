"""How much a client does in a round, and in what pieces."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np


@dataclass(frozen=True)
class LocalWork:
    """How much a client does in a round, and in what pieces.

    Attributes:
        batch_size: samples a minibatch of one rank; a client on several ranks takes that many on each.
        local_epochs: passes over the client's shard, if ``local_steps`` is None.
        local_steps: optimizer steps, running on through the shard from round to round.
        accumulate: minibatches an optimizer step (the Trainer's ``accumulate_grad_batches``).
        shuffle: draw a new order for every pass; else the shard's own order.
        drop_last: leave out a pass's last, smaller minibatch.
        ranks_per_client: slices that a minibatch is cut into.
        replica: the slice of this rank.
        phases: how often a client does this work in a round.
        most: minibatches after which a phase is over in any case; by default there is no such limit.
        turns: that a phase takes if it is not cut short; ``local_epochs``, ``local_steps`` and ``most`` are per turn.
        pass_limit: minibatches after which a pass over a shard ends, as with ``overfit_batches``; by default all.
    """

    batch_size: int
    local_epochs: int = 1
    local_steps: int | None = None
    accumulate: int = 1
    shuffle: bool = True
    drop_last: bool = False
    ranks_per_client: int = 1
    replica: int = 0
    phases: int = 1
    most: int | None = None
    turns: int = 1
    pass_limit: int | None = None

    @property
    def client_batch_size(self) -> int:
        return self.batch_size * self.ranks_per_client

    def batches_per_pass(self, samples: int) -> int:
        whole, rest = divmod(samples, self.client_batch_size)
        batches = whole if self.drop_last or rest == 0 else whole + 1
        return batches if self.pass_limit is None else min(batches, self.pass_limit)

    def batches_per_phase(self, samples: int, turns: int = 1) -> int:
        wanted = self._unlimited(samples)
        return turns * (wanted if self.most is None else min(wanted, self.most))

    def _unlimited(self, samples: int) -> int:
        if self.local_steps is not None:
            return self.local_steps * self.accumulate
        return self.local_epochs * self.batches_per_pass(samples)

    def stride(self, samples: int) -> int:
        """Minibatches from the begin of a client's phase to that of its next one.

        Whole passes, of which :attr:`most` may leave out the end, begin anew; steps go on where the last ones ended.
        """
        return self._unlimited(samples) if self.local_steps is None else self.batches_per_phase(samples)

    def batches_per_round(self, samples: int) -> int:
        return self.phases * self.batches_per_phase(samples, self.turns)

    def optimizer_steps_per_phase(self, samples: int, turns: int = 1) -> int:
        return math.ceil(self.batches_per_phase(samples, turns) / self.accumulate)

    def optimizer_steps_per_round(self, samples: int) -> int:
        return self.phases * self.optimizer_steps_per_phase(samples, self.turns)

    def in_epochs_of(self, most: int, rounds: int, samples: int) -> tuple[LocalWork, int]:
        """This work, and how many rounds an epoch has, if it is over after so many minibatches.

        Args:
            most: minibatches of a client.
            rounds: that an epoch would have else.
            samples: of the largest shard.
        """
        if most < self.batches_per_round(samples):
            return replace(self, most=max(1, most // (self.phases * self.turns))), 1
        return self, min(rounds, most // self.batches_per_round(samples))

    def rounds_per_pass(self, shards: Sequence[np.ndarray]) -> int:
        """Rounds in which the client with the largest shard sees all of it."""
        largest = max(len(shard) for shard in shards)
        return math.ceil(self.batches_per_pass(largest) / self.batches_per_round(largest))
