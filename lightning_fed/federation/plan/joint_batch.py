"""One joint step: a minibatch for every client of the cohort on this rank, which is one batch to Lightning."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data._utils.pin_memory import pin_memory


@dataclass(slots=True)
class ClientBatch:
    """One client's minibatch in a joint step.

    Attributes:
        client: the client's number in the federation.
        index: number of this minibatch in the client's round, from 0.
        steps_optimizer: False while gradients are still being accumulated.
        is_last: the client has no further one in this phase of the round.
        weight: share of this rank's slice in the client's minibatch (1 unless ``ranks_per_client > 1``).
        batch: what the user's collate function returned (or, before loading, the sample numbers). None while it is
            only in :attr:`JointBatch.stacked`: see :meth:`JointBatch.unstack`.
    """

    client: int
    index: int
    steps_optimizer: bool
    is_last: bool
    weight: float
    batch: Any = None


@dataclass
class JointBatch:
    """One joint step: what the training loader yields. Lightning and callbacks get one minibatch of it.

    Attributes:
        round: the round that this step belongs to.
        index: number of the joint step in its round, from 0.
        is_last_of_round: communication follows.
        parts: the minibatches of this rank's clients; empty if none of them has work left in this round.
        stacked: the minibatches of all parts at once, if they are equally large and the data set holds tensors: a list
            of tensors ``[parts, batch, ...]`` (or, before loading, the sample numbers ``[parts, batch]``). Else None.
        phase: of the round, from 0.
        begins_phase: it is the phase's first joint step.
    """

    round: int
    index: int
    is_last_of_round: bool
    parts: list[ClientBatch]
    stacked: Any = None
    phase: int = 0
    begins_phase: bool = False

    def unstack(self) -> None:
        """Let every part's ``batch`` be its views of the stacked one, unless it is filled in already."""
        if self.stacked is None or self.parts[0].batch is not None:
            return
        if isinstance(self.stacked, torch.Tensor):
            batches: Iterable[Any] = self.stacked.unbind()
        else:
            batches = map(list, zip(*(tensor.unbind() for tensor in self.stacked)))
        for part, batch in zip(self.parts, batches):
            part.batch = batch

    def separate(self) -> None:
        """Keep the minibatches only in the parts, where they may then be changed."""
        self.unstack()
        self.stacked = None

    def replace(self, made_of: Callable[[Any], Any], one_by_one: bool) -> None:
        """Put what a function makes of the minibatches in their place.

        Args:
            made_of: applied to each part's ``batch`` or, if it may be, to ``stacked``.
            one_by_one: it must see one client's minibatch at a time.
        """
        if self.stacked is not None and not one_by_one:
            self.stacked = made_of(self.stacked)
            return
        self.separate()
        for part in self.parts:
            part.batch = made_of(part.batch)

    def pin_memory(self) -> JointBatch:
        """Move to page-locked memory, as a loader with ``pin_memory=True`` asks for."""
        self.replace(pin_memory, one_by_one=False)
        return self
