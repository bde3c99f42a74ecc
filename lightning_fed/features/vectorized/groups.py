"""Vectorized groups: several clients of a rank that are bound to the module at once.

While a group of M clients is bound, every trainable parameter has the shape ``[M, *shape]``, and so have its gradient
and its optimizer state. An elementwise optimizer then steps each client as if it were alone.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import groupby
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.clients.optimizer_state import ADDED, OptimizerState
from lightning_fed.federation.clients.stacked_states import kind_of, parts_of, stack
from lightning_fed.federation.clients.training_states import COUNTS


@dataclass
class GroupState:
    """What the clients of a group keep beside their rows.

    Attributes:
        optimizers: the stacked ``state`` of each optimizer; empty if the algorithm exchanges gradients.
        gradients: stacked, between the minibatches of an accumulated step.
    """

    optimizers: list[OptimizerState]
    gradients: list[Tensor | None] | None


class ClientGroups:
    """Binds groups of clients, and keeps their states stacked until somebody needs that of a single client."""

    def __init__(self, bank: ClientBank) -> None:
        self.bank = bank
        bank.training.before_lookup, bank.training.before_reset = self._dissolve, self._forget
        self._shapes = {id(each): template.shape for each, template in zip(bank.parameters, bank.rows.templates)}
        self._states: dict[tuple[int, ...], GroupState] = {}
        self._group_of: dict[int, tuple[int, ...]] = {}

    def sizes(self, clients: Sequence[int], *, steps_optimizers: bool) -> list[int]:
        """The lengths of the runs of clients whose accumulated gradients and optimizer states can be stacked."""
        self.bank.put_away()  # the optimizers hold the bound client's entries until then
        if tuple(clients) in self._states:
            return [len(clients)]
        kinds = [(self._accumulated(client), steps_optimizers and self._kind_of(client)) for client in clients]
        return [len([*run]) for _, run in groupby(kinds)]

    def _accumulated(self, client: int) -> list[int]:
        """The numbers of the parameters with a gradient. A client may have skipped a minibatch or a layer."""
        gradients = self.bank.training.take_gradients(client)
        self.bank.training.put_back(client, [], gradients)
        return [number for number, gradient in enumerate(gradients or ()) if gradient is not None]

    def _kind_of(self, client: int) -> Any:
        """What must be equal in a group: the structure of the state, and step counts."""
        if not self.bank.training.has_stepped(client):
            return None
        return [
            (kind_of(own), tree_map_only(Tensor, Tensor.tolist, common))
            for own, common in map(self._separate, self.bank.training.of(client))
        ]

    @contextmanager
    def bound(self, clients: Sequence[int], *, steps_optimizers: bool, keeps_gradients: bool) -> Iterator[None]:
        """Bind a group. Afterwards the module keeps the stacked shapes until a client is bound or shown."""
        bank, training = self.bank, self.bank.training
        follows_group = bank.rows.is_stacked  # which has ended with `forget_graphs`
        for rows, matrix in zip(bank.matrices, bank.working_rows(clients)):
            rows.bind_stack(matrix)
        training.clear_gradients()
        if not follows_group:
            forget_graphs(bank.parameters)
        state = self._state_of(tuple(clients), steps_optimizers)
        training.move(state.optimizers, bank.placement.compute)
        for optimizer, stacked in zip(training.optimizers, state.optimizers):
            optimizer.state = stacked
        training.entries.put([stacked.pop(ADDED, {}) for stacked in state.optimizers])
        for parameter, gradient in zip(bank.parameters, state.gradients or ()):
            parameter.grad = gradient if gradient is None else gradient.to(parameter.device)
        try:
            yield
        except Exception:
            keeps_gradients = training.keep_gradients  # the step may be repeated
            raise
        finally:
            state.gradients = training.offloaded([each.grad for each in bank.parameters]) if keeps_gradients else None
            for stacked, added in zip(state.optimizers, training.detach() if state.optimizers else ()):
                stacked.update({ADDED: added} if added else {})
            training.move(state.optimizers, bank.placement.storage)
            training.clear_gradients()
            forget_graphs(bank.parameters)
            bank.store_rows()

    def _state_of(self, clients: tuple[int, ...], steps_optimizers: bool) -> GroupState:
        if clients not in self._states:
            training, optimizers = self.bank.training, []
            gradients = [training.take_gradients(client) for client in clients]
            for states in zip(*(training.take(client) if steps_optimizers else [] for client in clients)):
                own, common = zip(*map(self._separate, states if any(states) else states[:1]))
                optimizers.append(self._join(stack(own), common[0]))
            are_accumulating = all(each is not None for each in gradients)  # otherwise none has a gradient
            self._states[clients] = GroupState(optimizers, stack(gradients) if are_accumulating else None)
            self._group_of |= dict.fromkeys(clients, clients)
        return self._states[clients]

    def _dissolve(self, client: int) -> None:
        """Give every client of this client's group its own state again, as views of the stacked one."""
        if (clients := self._group_of.get(client)) is None:
            return
        state, rows = self._states.pop(clients), range(len(clients))
        separated = [self._separate(stacked, len(clients)) for stacked in state.optimizers]
        parts = parts_of(([own for own, _ in separated], state.gradients), rows, torch.unbind)
        for member, (states, gradients) in zip(clients, parts):
            del self._group_of[member]
            joined = [self._join(own, common) for own, (_, common) in zip(states, separated)]
            self.bank.training.put_back(member, joined, gradients)

    def dissolve_all(self) -> None:
        for client in [*self._group_of]:
            self._dissolve(client)

    def _forget(self) -> None:
        self._states.clear()
        self._group_of.clear()

    def _separate(self, state: OptimizerState, *stacked: int) -> tuple[dict[Any, Any], dict[Any, Any]]:
        """A state's per-client part, and the counts and group entries that a group has in common.

        Parameters are replaced by their ids. Callbacks keep per-client state under a name.
        """
        own: dict[Any, Any] = {name: state[name] for name in state if isinstance(name, str) and name != ADDED}
        common: dict[Any, Any] = {ADDED: state[ADDED]} if ADDED in state else {}
        for parameter in (each for each in self.bank.parameters if each in state):
            shape = (*stacked, *self._shapes[id(parameter)])
            for key, value in state[parameter].items():
                is_own = isinstance(value, Tensor) and value.shape == shape and key not in COUNTS
                (own if is_own else common).setdefault(id(parameter), {})[key] = value
        return own, common

    def _join(self, own: dict[Any, Any], common: dict[Any, Any]) -> OptimizerState:
        """Inverse of :meth:`_separate`, with a copy of the common part."""
        parameters = {id(parameter): parameter for parameter in self.bank.parameters}
        state: OptimizerState = defaultdict(dict, {parameters.get(key, key): own[key] for key in own})
        for key, entries in tree_map_only(Tensor, Tensor.clone, common).items():
            state[parameters.get(key, key)].update(entries)
        return state


def forget_graphs(parameters: Sequence[Tensor]) -> None:
    """Give parameters new gradient accumulators, which torch does only when their type changes.

    An accumulator records its parameter's shape, and is reused as long as any graph lives, such as a stored loss's.
    """
    for parameter in parameters:
        data = parameter.data
        parameter.data = data.new_empty(0, dtype=torch.complex128)
        parameter.data = data
