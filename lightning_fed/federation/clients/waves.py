"""Waves: several clients of a rank that the module embodies at once.

Shapes: M = clients of a wave.

While a wave is bound, every trainable parameter has the shape ``[M, *shape]``, and so have its gradient and what the
optimizer keeps for it. An optimizer whose arithmetic is elementwise then steps all clients of the wave, each as if
alone.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from operator import attrgetter, itemgetter
from typing import Any

import torch
from torch import Tensor

from lightning_fed._lightning import apply_to_collection
from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.clients.optimizer_state import ADDED, OptimizerState
from lightning_fed.federation.clients.training_states import COUNTS


@dataclass
class WaveState:
    """What the clients of a wave keep beside their rows, stacked.

    Attributes:
        optimizers: a ``state`` for each optimizer, in which tensors of a parameter's shape have become ``[M, *shape]``;
            none if the clients' gradients meet before any optimizer steps.
        added: what each optimizer has added to its parameter groups; the same for all clients of a wave.
        gradients: between the minibatches of one accumulated step.
    """

    optimizers: list[OptimizerState]
    added: list[dict[Any, dict[str, Any]]]
    gradients: list[Tensor | None] | None


class Waves:
    """Makes the module a wave of clients, and keeps what waves have stacked for as long as they stay the same.

    Args:
        bank: the clients of this rank.
    """

    def __init__(self, bank: ClientBank) -> None:
        self.bank = bank
        bank.training.before_lookup, bank.training.before_reset = self.dissolve, self.forget
        self._states: dict[tuple[int, ...], WaveState] = {}
        self._wave_of: dict[int, tuple[int, ...]] = {}

    # ------------------------------------------------------------------------------------------- who goes together

    def split(self, clients: Sequence[int]) -> list[list[int]]:
        """Cut a list of clients into waves: neighbours whose optimizers have taken equally many steps."""
        self.bank.put_away()  # what the bound client's optimizers count is with them until then
        if tuple(clients) in self._states or len(clients) == 1:
            return [list(clients)]
        waves: list[list[int]] = []
        last = None
        for client in clients:
            marks = self._marks(client)
            if waves and marks == last:
                waves[-1].append(client)
            else:
                waves.append([client])
            last = marks
        return waves

    def _marks(self, client: int) -> Any:
        """What must be equal in a wave: what is kept for which parameter, and each count that is kept."""
        if not self.bank.training.has_stepped(client):
            return None
        return [
            [
                (number, key, None if is_like(key, value, template) else comparable(value))
                for number, (parameter, template) in enumerate(zip(self.bank.parameters, self.bank.rows.templates))
                for key, value in state.get(parameter, {}).items()
            ]
            + [comparable(state.get(ADDED, {}))]
            + [(name, shapes_of(state[name])) for name in names_in(state)]
            for state in self.bank.training.of(client)
        ]

    # ------------------------------------------------------------------------------------------------------ binding

    def bind(self, clients: Sequence[int], steps_optimizers: bool = True) -> None:
        """Make the module several clients at once.

        Args:
            clients: a list that :meth:`split` has made.
            steps_optimizers: also make the optimizers theirs.
        """
        bank, training = self.bank, self.bank.training
        for rows, matrix in zip(bank.matrices, bank.working_rows(clients)):
            rows.bind_stack(matrix)
        training.clear_gradients()
        self._bound = state = self._state_of(clients, steps_optimizers)
        training.move(state.optimizers, bank.placement.compute)
        for optimizer, stacked in zip(training.optimizers, state.optimizers):
            optimizer.state = stacked
        training.entries.put(state.added)
        if state.gradients is not None:
            for parameter, gradient in zip(bank.parameters, state.gradients):
                parameter.grad = gradient if gradient is None else gradient.to(parameter.device)

    def leave(self, keeps_gradients: bool) -> None:
        """Put the wave away. The module still looks like it, until a client is bound or shown.

        Args:
            keeps_gradients: they are being accumulated.
        """
        bank, training, state = self.bank, self.bank.training, self._bound
        state.gradients = training.offloaded([weight.grad for weight in bank.parameters]) if keeps_gradients else None
        if state.optimizers:
            state.added = training.detach()
            training.move(state.optimizers, bank.placement.storage)
        training.clear_gradients()
        bank.store_rows()

    # ------------------------------------------------------------------------------------ what waves have stacked

    def forget(self) -> None:
        """Drop what waves have stacked, as when all optimizers are reset."""
        self._states.clear()
        self._wave_of.clear()

    def dissolve(self, client: int) -> None:
        """Give every client of this client's wave its own state again: views, nothing is copied."""
        clients = self._wave_of.get(client)
        if clients is None:
            return
        state = self._states.pop(clients)
        for number, member in enumerate(clients):
            del self._wave_of[member]
            own = [self._of_one(stacked, number) for stacked in state.optimizers]
            for mine, added in zip(own, state.added):
                if added:
                    mine[ADDED] = {index: dict(entries) for index, entries in added.items()}
            gradients = state.gradients and [None if g is None else g[number] for g in state.gradients]
            self.bank.training.put_back(member, own, gradients)

    def _state_of(self, clients: Sequence[int], steps_optimizers: bool) -> WaveState:
        key = tuple(clients)
        if key not in self._states:
            gradients = [self.bank.training.take_gradients(client) for client in clients]
            states = [self.bank.training.take(client) if steps_optimizers else [] for client in clients]
            added = [state.pop(ADDED, {}) for state in states[0]]
            for client in clients:
                self._wave_of[client] = key
            self._states[key] = WaveState(
                [self._of_all(own) for own in zip(*states)], added, stack_gradients(gradients)
            )
        return self._states[key]

    def _of_all(self, states: Sequence[OptimizerState]) -> OptimizerState:
        """The ``state`` of an optimizer that steps several clients, from theirs."""
        stacked: OptimizerState = defaultdict(dict)
        for parameter, template in zip(self.bank.parameters, self.bank.rows.templates):
            for key, value in states[0].get(parameter, {}).items():
                own = [state[parameter][key] for state in states]
                stacked[parameter][key] = torch.stack(own) if is_like(key, value, template) else copy_of(value)
        for name in names_in(states[0]):
            stacked[name] = together([state[name] for state in states])
        return stacked

    def _of_one(self, stacked: OptimizerState, number: int) -> OptimizerState:
        own: OptimizerState = defaultdict(dict)
        for parameter, template in zip(self.bank.parameters, self.bank.rows.templates):
            for key, value in stacked.get(parameter, {}).items():
                is_stacked = isinstance(value, Tensor) and value.dim() == template.dim() + 1
                own[parameter][key] = value[number] if is_stacked else copy_of(value)
        for name in names_in(stacked):
            own[name] = apply_to_collection(stacked[name], Tensor, itemgetter(number))  # views
        return own


def stack_gradients(gradients: Sequence[list[Tensor | None] | None]) -> list[Tensor | None] | None:
    """The gradients of a wave, from those that its clients have accumulated."""
    own = [each for each in gradients if each is not None]
    if not own or len(own) < len(gradients):  # the clients of a wave begin to accumulate together
        return None
    return [None if of_one[0] is None else torch.stack(of_one) for of_one in zip(*own)]


def names_in(state: OptimizerState) -> list[str]:
    """Under which names callbacks remember something in a client's optimizer state."""
    return [name for name in state if isinstance(name, str) and name != ADDED]


def shapes_of(value: Any) -> Any:
    """What must be equal in a wave of what a callback remembers: all but the numbers in tensors."""
    return apply_to_collection(value, Tensor, attrgetter("shape"))


def together(values: Sequence[Any]) -> Any:
    """What the clients of a wave remember, of equal structure, as one: its tensors are stacked."""
    first = values[0]
    if isinstance(first, dict):
        return {key: together([value[key] for value in values]) for key in first}
    if isinstance(first, list):
        return [together(inner) for inner in zip(*values)]
    return torch.stack(list(values)) if isinstance(first, Tensor) else first


def is_like(key: Any, value: Any, parameter: Tensor) -> bool:
    """Whether something that an optimizer keeps has a number for each of a parameter's."""
    return isinstance(value, Tensor) and value.shape == parameter.shape and key not in COUNTS


def comparable(value: Any) -> Any:
    """A value that ``==`` can compare."""
    if isinstance(value, dict):
        return [(key, comparable(inner)) for key, inner in value.items()]
    return value.tolist() if isinstance(value, Tensor) else value


def copy_of(value: Any) -> Any:
    """What an optimizer may change in place without changing the original."""
    return value.clone() if isinstance(value, Tensor) else value
