"""Keeps what a first pass would consume of a minibatch for SAM's second: its autograd graph and its iterators."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import tee
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_any_only, tree_map_only

from lightning_fed._lightning import LightningModule, is_overridden
from lightning_fed.module_state.snapshot import tensors_in

ITERATORS: Any = zip, map, filter


class Rewindable:
    """An iterator whose position is an attribute, which a snapshot restores."""

    def __init__(self, entries: Iterable[Any]) -> None:
        (self._rest,) = tee(entries, 1)

    def __iter__(self) -> Rewindable:
        return self

    def __next__(self) -> Any:
        _, self._rest = tee(self._rest)
        return next(self._rest)


def repeatable(batch: Any) -> Any:
    """The minibatch with iterators that a snapshot can rewind, as for a ``collate_fn``'s ``zip(*samples)``."""
    return tree_map_only(ITERATORS, Rewindable, batch) if tree_any_only(ITERATORS, bool, batch) else batch


def first_pass_options(module: LightningModule, batch: Any) -> dict[str, bool]:
    """The keywords for a backward pass after which the same minibatch is used again.

    A graph that depends on the weights is not kept: it would give the second pass unperturbed values, without an error.
    """
    nodes = nodes_of(tensors_in(batch))
    if not any(map(is_freed_by_backward, nodes)) or is_overridden("backward", module):
        return {}
    leaves = {id(node.variable) for node in nodes if hasattr(node, "variable")}
    return {"retain_graph": True} if leaves.isdisjoint(map(id, module.parameters())) else {}


def nodes_of(tensors: Iterable[Tensor]) -> set[Any]:
    """The autograd nodes that some tensors were computed with."""
    nodes, pending = set(), [tensor.grad_fn for tensor in tensors]
    while pending:
        if (node := pending.pop()) is not None and node not in nodes:
            nodes.add(node)
            pending += [earlier for earlier, _ in node.next_functions]
    return nodes


def is_freed_by_backward(node: Any) -> bool:
    """Whether a node has saved tensors, or wraps the node of an in-place operation on a view."""
    return type(node).__name__ == "CopySlices" or any(name.startswith("_raw_saved_") for name in dir(node))
