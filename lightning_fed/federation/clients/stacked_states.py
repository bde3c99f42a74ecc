"""Stacks the states of several clients into one whose tensors have a row per client, and splits it again.

Checkpoints and vectorized steps use this, because torch has a fixed cost per tensor and per optimizer.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from itertools import groupby
from typing import Any

import torch
from torch import Tensor

from lightning_fed.federation.clients.values import CONSTANTS, HOST, MAPPINGS, inner_of

MOST_BYTES = 2**26  # of one state, which an optimizer may load to a GPU that has no room for those of all clients


def stacked(states: Mapping[int, Any]) -> list[tuple[list[int], Any]]:
    """States by client, which are nested containers, as groups of clients and what they have together."""
    groups = []
    copies: dict[int, Tensor] = {}
    for _, alike in groupby(states, key=lambda client: kind_of(states[client])):
        clients = [*alike]
        most = max(1, MOST_BYTES // max(1, bytes_of(states[clients[0]])))
        for some in (clients[start : start + most] for start in range(0, len(clients), most)):
            groups.append((some, stack([states[client] for client in some], partial(stack_on_host, copies))))
    return groups


def kind_of(value: Any) -> Any:
    """What a value must share with that of another client to be stacked with it."""
    if is_plain_tensor(value):
        return value.shape, value.dtype, value.device
    if type(value) in MAPPINGS:
        return type(value), [(key, kind_of(inner)) for key, inner in value.items()]
    if type(value) in (list, tuple):
        return type(value), [*map(kind_of, value)]
    return (type(value), value) if type(value) in CONSTANTS else object()


def bytes_of(value: Any) -> int:
    """What the tensors in a nested container take."""
    return int(value.nbytes) if is_plain_tensor(value) else sum(map(bytes_of, inner_of(value)))


def stack(values: Sequence[Any], stack_tensors: Callable[[list[Tensor]], Tensor] = torch.stack) -> Any:
    """One value for several with the same :func:`kind_of`."""
    first = values[0]
    if is_plain_tensor(first):
        return stack_tensors([*values])
    if type(first) in MAPPINGS:
        return type(first)((key, stack([value[key] for value in values], stack_tensors)) for key in first)
    return type(first)(stack(same, stack_tensors) for same in zip(*values)) if type(first) in (list, tuple) else first


def stack_on_host(copies: dict[int, Tensor], tensors: list[Tensor]) -> Tensor:
    """A tensor that clients share is kept once, in ``copies`` by id."""
    first = tensors[0]
    if any(tensor is not first for tensor in tensors):
        return torch.stack(tensors).detach().cpu()
    if id(first) not in copies:
        copies[id(first)] = on_host(first).unsqueeze(0)
    return copies[id(first)].expand(len(tensors), *first.shape)


def on_host(tensor: Tensor) -> Tensor:
    """A tensor to be saved at once. Torch saves its whole storage, so it is copied if it is only a part of that."""
    return tensor.detach().to(HOST, copy=tensor.untyped_storage().nbytes() > tensor.nbytes)


def parts_of(value: Any, rows: Collection[int], unbind: Callable[[Tensor], Any] = torch.unbind_copy) -> list[Any]:
    """Some clients' parts of a stacked value; by default each has its own memory."""
    if is_plain_tensor(value) and value.dim():
        return [*unbind(rows_at(value, [*rows]))]
    if type(value) in MAPPINGS:
        mappings = [type(value)() for _ in rows]
        for key, inner in value.items():
            for mapping, part in zip(mappings, parts_of(inner, rows, unbind)):
                mapping[key] = part
        return mappings
    if type(value) in (list, tuple):
        inner = [parts_of(part, rows, unbind) for part in value]
        return [type(value)(parts) for _, *parts in zip(rows, *inner)]
    if type(value) in CONSTANTS:
        return [value] * len(rows)
    return [copy.deepcopy(value) for _ in rows]  # also a number of which an optimizer has made a tensor


def rows_at(matrix: Tensor, rows: list[int]) -> Tensor:
    """Some rows, without a copy if they are neighbours.

    Raises:
        IndexError: if there are no such rows.
    """
    neighbours = range(len(matrix))[rows[0] : rows[-1] + 1] if rows else range(0)
    return matrix[neighbours.start : neighbours.stop] if rows == [*neighbours] else matrix[rows]


def is_plain_tensor(value: Any) -> bool:
    """Whether something is a tensor that is nothing but its numbers."""
    return type(value) is Tensor and value.layout == torch.strided
