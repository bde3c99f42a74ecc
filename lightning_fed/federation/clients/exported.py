"""The module after a fit: its state, and what the user has changed in it since."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.clients.parameters import held_by
from lightning_fed.federation.clients.unsharded import Unsharded
from lightning_fed.federation.clients.values import copied
from lightning_fed.module_state.tensor_subclasses import is_sharded, local_part


def copied_state_dict(bank: ClientBank) -> dict[str, Any]:
    """The module's state, with copies of all but the frozen parameters that clients share."""
    own = {*map(id, bank.parameters), *(id(place.stored) for place in bank.own.places.values())}
    named = bank.module.named_parameters(remove_duplicate=False)
    shared = {name for name, parameter in named if not (parameter.requires_grad or id(parameter) in own)}
    state = copy.copy(bank.module.state_dict())  # with `_metadata`, without which layers load as their oldest version
    state.update({name: copied(value) for name, value in state.items() if name not in shared})
    return state


def is_exported_unchanged(bank: ClientBank, module: nn.Module, *, may_have_more: bool = False) -> bool:
    """Whether the module still holds what ``ClientBank.export`` left in it, in the same tensors; perhaps among more."""
    if may_have_more:
        has_same_tensors = held_by(bank.training.optimizers).intersection(bank.parameters) <= {*module.parameters()}
    else:
        has_same_tensors = {each for each in module.parameters() if each.requires_grad} <= {*bank.parameters}
    return has_same_tensors and all(torch.equal(*pair) for pair in present_and_exported(bank))


def present_and_exported(bank: ClientBank) -> Iterator[tuple[Tensor, Tensor]]:
    """For parameters, float buffers and integer buffers: the module's values, and those at the end of the fit."""
    for rows, vector in zip(bank.matrices, bank.consensus):
        yield rows.gather().to(vector.device), rows.rounded(vector)


@contextmanager
def keeping_edits(bank: ClientBank, sharding: Unsharded) -> Iterator[None]:
    """Around binding the consensus model after a fit: changes to the module reach that model; a collective call."""
    edits = []
    named = dict(bank.module.named_parameters())
    bank.absorb()
    for name, parameter in bank.named_parameters():  # the module may have other objects by now, such as whole ones
        if (now := named.get(name, parameter)) is not parameter and now.shape == parameter.shape:
            values = local_part(now).detach()
            if not is_sharded(now):  # those of the first rank, which are saved
                values = sharding.part_of(sharding.reduce(torch.zeros_like(values) if sharding.index else values))
            local_part(parameter).detach().copy_(values)
    for index, (values, exported) in enumerate(present_and_exported(bank)):
        if values.shape == exported.shape and (changed := values.to(exported) != exported).any():
            edits.append((index, changed, values.to(exported)[changed]))
    yield
    for index, changed, values in edits:
        bank.consensus[index][changed] = values
    bank.sync()
