"""Finds the plain objects in a module's attributes, such as replay buffers, whose state may be per client.

The objects keep their identity, so references to them stay valid. Only their attributes are swapped between clients.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterable
from itertools import islice
from typing import Any, NamedTuple

from torch import nn

from lightning_fed.federation.clients.generators import GENERATORS
from lightning_fed.federation.clients.values import ARRAYS, CONSTANTS, MAPPINGS, inner_of, is_container, is_record
from lightning_fed.snapshot import MAX_DEPTH, is_plain_object

SHORT = 64  # entries of a container that are searched


class Helper(NamedTuple):
    """A plain object: the name of the module attribute that leads to it, and its ``__dict__``."""

    root: str
    attributes: dict[str, Any]


def is_helper(value: Any) -> bool:
    return is_plain_object(value) and not type(value).__module__.startswith("lightning_fed.")


def find_helpers(attributes: Iterable[tuple[str, Any]], skip: Container[str]) -> dict[str, Helper]:
    """The plain objects in some named values, by dotted path, except below the paths in ``skip``."""
    found: dict[str, Helper] = {}
    seen: set[int] = set()
    queue = deque((name, name, value, 0) for name, value in attributes if type(value) not in CONSTANTS)
    while queue:
        root, path, value, depth = queue.popleft()
        if id(value) in seen or path in skip or depth > MAX_DEPTH:
            continue
        seen.add(id(value))
        entries: Iterable[tuple[Any, Any]] = ()
        if isinstance(value, (dict, list, tuple)) and len(value) <= SHORT:
            entries = value.items() if isinstance(value, dict) else enumerate(value)
            entries = [(key, entry) for key, entry in [*entries] if not is_record(entry)]
        elif is_helper(value):
            found[path] = Helper(root, vars(value))
            entries = [*vars(value).items()]
        queue += [(root, f"{path}.{key}", entry, depth + 1) for key, entry in entries if type(entry) not in CONSTANTS]
    return found


def holds_tensors(value: Any) -> bool:
    """Whether a value is a tensor, an array or a generator, or has one among its first entries."""
    return isinstance(value, (*ARRAYS, *GENERATORS)) or any(map(holds_tensors, islice(inner_of(value), SHORT)))


def may_hold_tensors(helper: Helper) -> bool:
    """Whether an object holds tensors, or has an empty place for them."""
    values = helper.attributes.values()
    return any(value is None or holds_tensors(value) or (is_container(value) and not value) for value in values)


def is_storable(value: Any) -> bool:
    """Whether a value can be copied for each client and written to a checkpoint."""
    if type(value) in CONSTANTS or isinstance(value, (*ARRAYS, *GENERATORS)):
        return not isinstance(value, nn.Parameter)
    return is_container(value) and all(map(is_storable, inner_of(value)))


def is_watched(value: Any) -> bool:
    """Whether an attribute of a plain object is compared for in-place changes; a vocabulary is not."""
    first = [*islice(inner_of(value), SHORT + 1)]
    is_table = len(first) > SHORT and (type(value) in MAPPINGS or type(first[0]) is str) and not holds_tensors(value)
    return type(value) not in CONSTANTS and not is_table and not is_record(value) and is_storable(value)
