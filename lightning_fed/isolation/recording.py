"""Records what local steps make of the clients in a forked process."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from lightning_fed._lightning import _MockOptimizer
from lightning_fed._lightning.patches import Patch
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.joint_batch import ClientBatch, JointBatch
from lightning_fed.module_state.checksums import crc32
from lightning_fed.module_state.shared_values import checksum_of, thinned

SAMPLED_NUMBERS = 4096
FEW_NUMBERS = 64


@dataclass
class Record:
    """One client after one local step, before any communication.

    Attributes:
        client: its number.
        round: that of the step.
        step: the number of the minibatch in the round, from 0.
        quantity: ``"weights"``, or ``"gradients"`` if the strategy exchanges those before the optimizer steps.
        checksums: of that quantity and of the float buffers.
        sample: evenly spaced entries of both and of each layer, to measure a difference.
        is_trained: the step has produced a gradient, or weights other than before.
        minibatch: checksums of its tensors and arrays.
    """

    client: int
    round: int
    step: int
    quantity: str
    checksums: list[int]
    sample: np.ndarray
    is_trained: bool
    minibatch: list[Any]


class Recorder:
    """Observes the joint steps of a federation without changing them.

    Args:
        federation: whose steps.
        clients: those to record.
        detailed: those of them whose records get a large sample.
        emit: receives the records of each joint step, and that step.
    """

    def __init__(
        self,
        federation: Federation,
        clients: Collection[int],
        detailed: Collection[int],
        emit: Callable[[list[Record], JointBatch], None],
    ) -> None:
        self._federation, self._clients, self._detailed, self._emit = federation, {*clients}, detailed, emit
        self._weights = dict.fromkeys(clients, crc32(federation.bank.consensus[:1]))

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Record the joint steps that run inside."""
        algorithm = self._federation.algorithm
        after_joint_step, directions = algorithm.after_joint_step, algorithm.directions

        def after_step(joint: JointBatch) -> None:
            if not (algorithm.gathers_gradients and joint.is_last_of_round):
                self._record(joint, None)
            after_joint_step(joint)

        def before_exchange(gradients: Tensor, exchange: Any) -> Tensor | None:
            self._record(self._federation.position.joint_batch, gradients)
            return directions(gradients, exchange)

        with Patch(algorithm, "after_joint_step", after_step), Patch(algorithm, "directions", before_exchange):
            yield

    def _record(self, joint: JointBatch, gradients: Tensor | None) -> None:
        parts = {part.client: part for part in joint.parts if part.client in self._clients}
        bank = self._federation.bank
        bank.absorb()
        clients = parts if gradients is None else self._clients  # also those whose last minibatch came earlier
        self._emit([self._of(client, joint, parts.get(client), gradients) for client in clients], joint)

    def _of(self, client: int, joint: JointBatch, part: ClientBatch | None, gradients: Tensor | None) -> Record:
        bank = self._federation.bank
        slot, is_bound = bank.slot(client), bank.bound == client
        vectors = [rows.bound if is_bound else rows.matrix[slot] for rows in (bank.rows, bank.buffers)]
        if gradients is not None:
            vectors[0] = gradients[slot]
        checksums = [crc32([vector]) for vector in vectors]
        is_trained = checksums[0] != self._weights[client] if gradients is None else bool(vectors[0].any())
        is_trained |= isinstance(bank.training.given[0], _MockOptimizer)  # such a module learns in its hooks
        self._weights[client] = checksums[0]
        numbers = SAMPLED_NUMBERS if client in self._detailed else FEW_NUMBERS
        parts = [thinned(vector, numbers) for vector in vectors]
        for vector, layers in zip(vectors, (bank.layers, bank.buffer_layers)):  # a small layer may lie between those
            ends = [*accumulate(layer.size for layer in layers)]
            parts += [thinned(layer, numbers // FEW_NUMBERS) for layer in vector.tensor_split(ends)]
        sample = torch.cat([as_real(each.detach()) for each in parts])
        minibatch = [checksum_of(leaf) for leaf in tree_leaves(None if part is None else part.batch)]
        quantity = "weights" if gradients is None else "gradients"
        return Record(client, joint.round, joint.index, quantity, checksums, sample.numpy(), is_trained, minibatch)


def as_real(vector: Tensor) -> Tensor:
    """In float64; the magnitudes of complex numbers."""
    return (vector.abs() if vector.is_complex() else vector).double()
