"""Converts a client's values to what ``torch.load(weights_only=True)`` accepts, and back."""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import is_dataclass, make_dataclass
from enum import Enum
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from lightning_fed.federation.clients.object_graph import LARGE
from lightning_fed.federation.clients.placement import placed
from lightning_fed.federation.clients.values import (
    ABSENT,
    CONSTANTS,
    DICTIONARIES,
    HOST,
    MAPPINGS,
    atoms_of,
    copied,
    entries_of,
    has_entries,
    is_constant,
    is_named_tuple,
    is_object,
    rebuilt,
)
from lightning_fed.module_state.generators import GENERATORS, generator_at, is_generator, position_of
from lightning_fed.module_state.objects import MAX_DEPTH, class_named, name_of, with_attributes
from lightning_fed.module_state.snapshot import LARGE_BYTES
from lightning_fed.module_state.tensor_subclasses import detach, is_variable, plain_view, variable

KIND = "kind of value"  # the key that marks an encoded value
PLAIN = CONSTANTS - {object}  # a sentinel is saved as a reference
FACTORIES = {kind.__name__: kind for kind in (int, float, list, dict, set, deque, Counter)}  # of a defaultdict


class MissingObject(Exception):
    """A saved value refers to an object that the module does not have yet."""


def is_short_data(results: Any) -> bool:
    """Whether a list is cheap to save. Steps may read it, as a history of norms or a window that is still filling."""
    if type(results) is list and len(results) <= LARGE_BYTES // 8 and {*map(type, results)} <= {int, float}:
        return True
    atoms = [*atoms_of(results)] if len(results) <= LARGE // 16 else [object]
    is_plain = all(is_constant(atom) or type(atom) in (Tensor, np.ndarray) for atom in atoms)
    return is_plain and sum(getattr(atom, "nbytes", 0) for atom in atoms) <= LARGE_BYTES


def to_plain(value: Any, paths: Mapping[int, str], depth: int = 0) -> Any:
    """Encode a value. Objects whose ids are in ``paths`` exist in the module, and are saved as references.

    Raises:
        TypeError: if it holds an opaque object or a circular reference.
    """
    if value is ABSENT:
        return {KIND: "deleted", "of": None}
    if type(value) in PLAIN or isinstance(value, (torch.dtype, torch.device, torch.Size)):
        return value
    if id(value) in paths:
        return {KIND: "reference", "of": paths[id(value)]}
    if is_variable(value):
        return {KIND: "variable", "of": to_plain([detach(value), copied(value.grad)], paths, depth + 1)}
    if isinstance(value, Tensor):
        value = detach(value) if value.requires_grad else value
        if isinstance(value, nn.Parameter) or (data := plain_view(value)) is value:
            return value
        attributes = to_plain(dict(vars(value)), paths, depth + 1)
        return {KIND: "tensor subclass", "of": [data, attributes], "class": name_of(type(value))}
    if isinstance(value, Enum):
        return {KIND: "member", "of": value.name, "class": name_of(type(value))}
    if isinstance(value, (np.ndarray, np.generic)) and not np.ma.is_masked(value):
        return {KIND: "ndarray" if isinstance(value, np.ndarray) else "scalar", "of": torch.as_tensor(np.array(value))}
    encode = partial(to_plain, paths=paths, depth=depth + 1)
    if is_generator(value):
        number = [isinstance(value, kind) for kind in GENERATORS].index(True)
        return {KIND: "generator", "of": encode(position_of(value)), "number": number}
    if not has_entries(value) or depth > 2 * MAX_DEPTH:
        raise TypeError(f"a {type(value).__name__}" if depth <= 2 * MAX_DEPTH else "a circular reference")
    entries = {key: encode(inner) for key, inner in entries_of(value).items()}
    if is_object(value):
        return {KIND: "record" if is_dataclass(value) else "object", "of": entries, "class": name_of(type(value))}
    if type(value) in (list, tuple) or (type(value) in MAPPINGS and CONSTANTS.issuperset(map(type, value))):
        return rebuilt(value, entries)
    inner = [*entries.values()]
    if type(value) in DICTIONARIES:
        factory = getattr(value, "default_factory", None)
        if factory is not None and factory not in FACTORIES.values():
            raise TypeError("a defaultdict with a custom factory")
        keys, name = [*map(encode, value)], factory and factory.__name__
        return {KIND: "dictionary", "of": inner, "keys": keys, "class": type(value).__name__, "factory": name}
    if is_named_tuple(value):
        return {KIND: "named tuple", "of": inner, "names": [*value._fields]}
    return {KIND: "deque", "of": inner, "most": value.maxlen} if type(value) is deque else {KIND: "set", "of": inner}


def from_plain(plain: Any, device: torch.device = HOST, *, referenced: Callable[[str], Any] = str) -> Any:
    """The inverse of :func:`to_plain`, except that a named tuple gets a new class with the same fields.

    Args:
        plain: the encoded value.
        device: where CUDA generators are restored. Tensors are not moved.
        referenced: returns the object at a path.
    """
    decode = partial(from_plain, device=device, referenced=referenced)
    if type(plain) is not dict or KIND not in plain:
        entries = entries_of(plain)
        return rebuilt(plain, {key: decode(inner) for key, inner in entries.items()}) if entries else plain
    kind, inner = plain[KIND], decode(plain["of"])
    if kind in ("reference", "deleted"):
        return referenced(inner) if kind == "reference" else ABSENT
    if kind == "variable":
        return variable(*inner)
    if kind == "generator":
        return generator_at(GENERATORS[plain["number"]], inner, device)
    if kind in ("deque", "set"):
        return deque(inner, plain["most"]) if kind == "deque" else set(inner)
    if kind == "dictionary":
        entries = dict(zip(decode(plain["keys"]), inner))
        if plain["factory"]:
            return defaultdict(FACTORIES[plain["factory"]], entries)
        return {"Counter": Counter, "OrderedDict": OrderedDict}.get(plain["class"], dict)(entries)
    if kind == "named tuple":
        return namedtuple("Restored", plain["names"])(*inner)
    if kind == "member":
        return getattr(class_named(plain["class"]), inner)
    if kind == "object":
        return with_attributes(class_named(plain["class"]), inner)
    if kind == "tensor subclass":
        vars(tensor := inner[0].as_subclass(class_named(plain["class"]))).update(inner[1])
        return tensor
    if kind == "record":
        return record_of(plain.get("class"), inner)
    return inner.numpy() if kind == "ndarray" else inner.numpy()[()]


def restored(plain: Any, objects: Mapping[str, Any], on_host: Any, device: torch.device) -> Any:
    """Decode a value, place its tensors as :func:`placed` does, and resolve its references among ``objects``."""
    targets: dict[int, Any] = {}
    stand_ins: list[object] = []  # so that the module's own objects are not copied when tensors are moved

    def referenced(path: str) -> object:
        if path not in objects:
            raise MissingObject
        stand_ins.append(object())
        targets[id(stand_ins[-1])] = objects[path]
        return stand_ins[-1]

    value = placed(from_plain(plain, device, referenced=referenced), on_host, device)
    return copied(value, targets) if targets else value


def record_of(name: str | None, fields: dict[str, Any]) -> Any:
    """An instance of the named dataclass, or of a new one with the same fields if the class is unknown."""
    if name is not None and not name.startswith("restored."):
        with suppress(ValueError):
            return with_attributes(class_named(name), fields)
    kind = make_dataclass("Restored", fields)
    kind.__module__ = "restored"  # a class of this package would be opaque
    return kind(**fields)
