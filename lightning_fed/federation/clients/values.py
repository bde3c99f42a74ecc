"""Copies and compares values: constants, tensors, arrays, generators, and containers and plain objects of them.

Anything else, such as a function or a logger, is opaque: it is passed by reference and compared by identity.
"""

from __future__ import annotations

import math
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Container, Iterable, Iterator, Mapping
from enum import Enum
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from lightning_fed.module_state.checksums import mark
from lightning_fed.module_state.generators import copy_of_generator, is_generator, position_of
from lightning_fed.module_state.objects import (
    MAX_DEPTH,
    attributes_of,
    children_of,
    is_plain_object,
    is_restorable,
    parts_in,
    with_attributes,
)
from lightning_fed.module_state.references import is_unchanged
from lightning_fed.module_state.tensor_subclasses import clone, detach, is_variable, plain_view, variable

HOST = torch.device("cpu")
ABSENT = object()  # there is no such attribute

CONSTANTS = {bool, int, float, complex, str, bytes, type(None), type(ABSENT)}
OTHER_CONSTANTS = (np.generic, Enum, torch.dtype, torch.device, torch.Size)
MAPPINGS = {dict, OrderedDict}
DICTIONARIES = {*MAPPINGS, defaultdict, Counter}
SEQUENCES = {tuple, deque, list, set}
SHORT = 64  # entries of a container
CHECKSUM = "\0"  # begins and divides the path of a cache's checksum; see cache_sizes.py
SMALL_BYTES = 2**14  # of a tensor or an array that is quickest to compare directly


def is_constant(value: Any) -> bool:
    return type(value) in CONSTANTS or isinstance(value, OTHER_CONSTANTS)


def is_leaf(value: Any) -> bool:
    """Whether it is a tensor, an array or a generator, which can change in place. Parameters are opaque."""
    return not isinstance(value, nn.Parameter) and (isinstance(value, (Tensor, np.ndarray)) or is_generator(value))


def is_named_tuple(value: Any) -> bool:
    return isinstance(value, tuple) and hasattr(value, "_fields")


def is_container(value: Any) -> bool:
    return type(value) in SEQUENCES or type(value) in DICTIONARIES or is_named_tuple(value)


def is_object(value: Any) -> bool:
    """Whether it is a plain object that can be copied attribute by attribute."""
    kind: Any = type(value)
    return is_restorable(kind) and is_plain_object(value)


def has_entries(value: Any) -> bool:
    return type(value) not in CONSTANTS and (is_container(value) or is_object(value))


def inner_of(value: Any) -> Iterable[Any]:
    """What a container holds; nothing of anything else."""
    return value.values() if type(value) in DICTIONARIES else value if is_container(value) else ()


def entries_of(value: Any) -> Mapping[Any, Any]:
    """What a container or a plain object holds, by key, index or name."""
    return children_of(value) if has_entries(value) else {}


def paths_in(path: str, keys: Iterable[Any]) -> list[str]:
    """The dotted names of entries. A key without a stable text is named by its position."""
    return [f"{path}.{key if is_stable_key(key) else f'#{number}'}" for number, key in enumerate(keys)]


def is_stable_key(key: Any) -> bool:
    return is_constant(key) or (type(key) is tuple and all(map(is_stable_key, key)))


def rebuilt(like: Any, entries: Mapping[Any, Any]) -> Any:
    """The inverse of :func:`entries_of`: a container or object of the same kind with other entries."""
    if type(like) in DICTIONARIES:
        return defaultdict(like.default_factory, entries) if type(like) is defaultdict else type(like)(entries)
    if not is_container(like):
        return with_attributes(type(like), entries)
    if is_named_tuple(like):
        return like._make(entries.values())
    return deque(entries.values(), like.maxlen) if type(like) is deque else type(like)(entries.values())


def refill(collection: Any, entries: Any) -> None:
    """Replace the contents of a dictionary, list, deque or set in place, without a subclass's overrides."""
    kind: Any = next(kind for kind in (list, OrderedDict, dict, deque, set) if isinstance(collection, kind))
    kind.clear(collection)
    (kind.extend if kind in (list, deque) else kind.update)(collection, entries)


def atoms_of(value: Any, common: Container[int] = ()) -> Iterator[Any]:
    """The constants, leaves and opaque objects in a value, without entering the objects whose ids are ``common``."""
    parts = parts_in(value, lambda part: id(part) not in common and has_entries(part))
    return (part for _, part in parts if id(part) not in common and not has_entries(part))


def is_data(value: Any, common: Container[int]) -> bool:
    """Whether clients can each have their own. A new layer stays shared, and so do opaque objects without any data."""
    atoms = [*atoms_of(value, common)]
    has_data = not atoms or any(is_constant(atom) or is_leaf(atom) for atom in atoms)
    return has_data and not any(isinstance(atom, (nn.Module, nn.Parameter)) for atom in atoms)


def is_data_object(value: Any) -> bool:
    """Whether it is a plain object with nothing but data in its attributes, and no circular reference."""

    def holds_data(part: Any, parents: tuple[int, ...]) -> bool:
        if not has_entries(part):
            return is_constant(part) or is_leaf(part)
        is_circular = id(part) in parents or len(parents) > MAX_DEPTH
        return not is_circular and all(holds_data(inner, (*parents, id(part))) for inner in children_of(part).values())

    return is_object(value) and holds_data(value, ())


def is_buffer(attributes: Iterable[Any]) -> bool:
    """Whether an object has integers beside arrays. They may be positions, which neither a mean nor a total is."""
    values = [*attributes]
    values += [inner for value in values for inner in islice(inner_of(value), 1) if type(inner) is not int]
    values += [inner for value in values if isinstance(value, tuple) for inner in value if type(inner) is not int]
    has_arrays = any(isinstance(value, (Tensor, np.ndarray)) and value.ndim for value in values)
    return has_arrays and int in map(type, values)


def copied(value: Any, memo: dict[int, Any] | None = None, common: Container[int] = ()) -> Any:
    """A deep copy without autograd graphs and gradients. A tensor that accumulates a gradient still does.

    Args:
        value: what to copy.
        memo: the copies so far, by the id of the original. Values copied with one memo keep their aliases.
        common: ids of objects that are referenced instead of copied.
    """
    memo = {} if memo is None else memo
    if id(value) in memo or id(value) in common or type(value) in CONSTANTS:
        return memo.get(id(value), value)
    if isinstance(value, Tensor):
        values = clone(detach(value))
        memo[id(value)] = variable(values) if is_variable(value) else values
    elif is_leaf(value):
        memo[id(value)] = value.copy() if isinstance(value, np.ndarray) else copy_of_generator(value)
    elif has_entries(value):
        made = memo[id(value)] = value if is_container(value) else rebuilt(value, {})  # first, for circular references
        entries = {memo.get(id(key), key): copied(inner, memo, common) for key, inner in children_of(value).items()}
        if made is value:
            memo[id(value)] = rebuilt(value, entries)
        else:
            attributes_of(made).update(entries)
    return memo.get(id(value), value)


def detached(value: Any, name: str) -> Any:
    """Without the graph of the step that has made it, which would live as long as the client."""
    if has_graph(value) and not is_variable(value):
        from lightning_fed.module_state.cut_graphs import without_graph

        return without_graph(value, name)
    if is_container(value) and len(value) <= SHORT and any(map(has_graph, inner_of(value))):
        return rebuilt(value, {key: detached(inner, name) for key, inner in children_of(value).items()})
    return value


def has_graph(value: Any) -> bool:
    return isinstance(value, Tensor) and value.requires_grad and is_leaf(value)


def strided_parts(tensor: Tensor) -> list[Tensor]:
    """The tensor itself; of a sparse one its places and its numbers."""
    if tensor.layout == torch.strided:
        return [tensor]
    if tensor.layout == torch.sparse_coo:
        whole = tensor.coalesce()
        return [whole.indices(), whole.values()]
    by_row = tensor.layout in (torch.sparse_csr, torch.sparse_bsr)
    places = [tensor.crow_indices(), tensor.col_indices()] if by_row else [tensor.ccol_indices(), tensor.row_indices()]
    return [*places, tensor.values()]


def equal(one: Any, other: Any, parents: tuple[int, ...] = ()) -> bool:
    """Whether two values are the same, numbers in tensors and containers included."""
    if one is other or id(one) in parents:
        return True
    if type(one) is not type(other):
        return False
    if is_constant(one):
        return bool(one == other)
    if isinstance(one, Tensor):
        if one.shape != other.shape or one.layout != other.layout or one.is_meta or other.is_meta:
            return one.is_meta and other.is_meta
        return all(map(equal_tensors, strided_parts(plain_view(one)), strided_parts(plain_view(other).to(one.device))))
    if isinstance(one, np.ndarray):
        return (one.dtype, one.shape) == (other.dtype, other.shape) and have_same_bytes(one, other)
    if is_generator(one):
        return equal(position_of(one), position_of(other))
    if not has_entries(one) or (is_container(one) and len(one) != len(other)):
        return False
    if type(one) is set or (is_container(one) and len(one) > SHORT and is_unchanged(one, other)):
        return is_unchanged(one, other)
    these, those, parents = children_of(one), entries_of(other), (*parents, id(one))
    return is_unchanged([*these], [*those]) and all(equal(these[key], those[key], parents) for key in these)


def equal_tensors(one: Tensor, other: Tensor) -> bool:
    """NaN equals NaN here, because preallocated memory may hold some."""
    if one.shape != other.shape:  # the parts of two sparse tensors
        return False
    return (one.is_cpu and torch.equal(one, other)) or bool(((one == other) | (one.isnan() & other.isnan())).all())


def have_same_bytes(one: np.ndarray, other: np.ndarray) -> bool:
    if one.nbytes <= SMALL_BYTES or one.dtype.hasobject:
        return one.tobytes() == other.tobytes()
    word = f"u{math.gcd(one.nbytes, 8)}"  # compared in place
    return np.array_equal(np.ravel(np.asarray(one)).view(word), np.ravel(np.asarray(other)).view(word))


def named_tensors(value: Any, path: str = "") -> Iterator[tuple[str, Tensor]]:
    """The tensors in a value and its lists, tuples and dictionaries, each after an expression for it."""
    for keys, part in parts_in(value, lambda part: isinstance(part, (dict, list, tuple))):
        if isinstance(part, Tensor):
            labels = (f"<tensor at {id(key):#x}>" if isinstance(key, Tensor) else repr(key) for key in keys)
            yield path + "".join(f"[{label}]" for label in labels), part


def marks_of(minibatch: Any) -> list[tuple[int, ...]]:
    """Numbers that differ if tensors of a minibatch were replaced or written into."""
    return [mark(value) for value in tree_leaves(minibatch) if isinstance(value, Tensor)]
