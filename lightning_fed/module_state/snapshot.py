"""Saves the mutable state of modules and other Python objects, and restores it in place."""

from __future__ import annotations

import io
import random
import sys
import threading
from argparse import Namespace
from collections import deque
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, MutableMapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial
from itertools import chain
from operator import is_
from types import MemberDescriptorType, MethodType, SimpleNamespace
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

IMMUTABLE = {bool, int, float, complex, str, bytes, type(None), torch.dtype, torch.device, type(lambda: None)}
INTERNAL = {*vars(nn.Module()), "_trainer", "_defaults", "_persistent", "_reductions", "_metric_attributes"}
INFRASTRUCTURE = {
    *(sys.stdlib_module_names - {"abc", "typing", "collections", "__main__"}),
    *("torch", "numpy", "pandas", "matplotlib", "datasets", "omegaconf", "tqdm", "rich"),
    *("lightning", "pytorch_lightning", "lightning_fabric"),
    *("wandb", "mlflow", "comet_ml", "neptune", "clearml", "tensorboard", "tensorboardX", "optuna", "ray"),
}
CALLBACK_MODULES = ("lightning.pytorch.callbacks.callback", "pytorch_lightning.callbacks.callback")
RESOURCES = (io.IOBase, threading.Thread, threading.Condition, type(threading.Lock()), type(threading.RLock()))
LEAVES = (Tensor, np.ndarray, torch.Generator, np.random.RandomState, np.random.Generator)
LARGE_BYTES = 2**20
MAX_ENTRIES = 2048  # of a container whose entries are saved too
MAX_DEPTH = 12


@lru_cache(maxsize=1024)
def slots_of(kind: Any) -> dict[str, MemberDescriptorType]:
    """The descriptors of the ``__slots__`` of a class and its bases."""
    members = [item for base in kind.__mro__ if "__slots__" in vars(base) for item in vars(base).items()]
    return {name: member for name, member in members if isinstance(member, MemberDescriptorType)}


class Slots(MutableMapping[str, Any]):
    """A live view of the attributes of an object with ``__slots__``, like ``vars`` of other objects."""

    def __init__(self, owner: Any) -> None:
        kind: Any = type(owner)
        self._owner, self._slots, self._others = owner, slots_of(kind), vars(owner) if kind.__dictoffset__ else {}

    def __getitem__(self, key: str) -> Any:
        with suppress(AttributeError):
            return self._slots[key].__get__(self._owner) if key in self._slots else self._others[key]
        raise KeyError(key)

    def __setitem__(self, key: str, value: Any) -> None:
        if key in self._slots:
            self._slots[key].__set__(self._owner, value)
        else:
            self._others[key] = value

    def __delitem__(self, key: str) -> None:
        if key in self._slots:
            self._slots[key].__delete__(self._owner)
        else:
            del self._others[key]

    def __iter__(self) -> Iterator[str]:
        return iter([key for key in (*self._slots, *self._others) if key in self])

    def __len__(self) -> int:
        return sum(1 for _ in self)


def attributes_of(owner: Any) -> MutableMapping[str, Any]:
    """A live view of an object's attributes, which bypasses ``__setattr__``."""
    kind: Any = type(owner)
    return Slots(owner) if slots_of(kind) else vars(owner)


@lru_cache(maxsize=1024)
def is_plain_class(kind: Any) -> bool:
    bases = [base for base in kind.__mro__[:-1] if base not in (SimpleNamespace, *Namespace.__mro__)]
    if not any(map(is_ours, bases)):  # Lightning's base class of callbacks has no state, so a helper may derive from it
        bases = [base for base in bases if base.__module__ not in CALLBACK_MODULES]
    packages = {str(base.__module__).partition(".")[0] for base in bases}
    return bool(kind.__dictoffset__ or slots_of(kind)) and not packages & INFRASTRUCTURE


def is_plain_object(value: Any) -> bool:
    """Whether an object's state is its attributes. Loggers, datasets and owners of files or threads are not plain."""
    kind: Any = type(value)
    return is_plain_class(kind) and not any(isinstance(inner, RESOURCES) for inner in [*attributes_of(value).values()])


def is_ours(kind: type) -> bool:
    """Whether it is a class of this package, whose objects may lead to the engine."""
    return str(kind.__module__).startswith("lightning_fed.")


def untracked(tensor: Tensor) -> Tensor:
    """An alias whose use neither autograd's version counter nor a patched ``Tensor.data`` records."""
    return super(Tensor, tensor).data


def is_writable(tensor: Tensor) -> bool:
    """Whether a tensor is dense, ordinary memory."""
    if type(tensor) not in (Tensor, nn.Parameter) and (is_lazy(tensor) or hasattr(tensor, "__tensor_flatten__")):
        return False
    is_dense = tensor.layout == torch.strided and not tensor.is_nested
    is_locked = tensor.is_inference() and not torch.is_inference_mode_enabled()
    return is_dense and not is_locked and (tensor.is_contiguous() or 0 not in tensor.stride())


@dataclass
class Usage:
    """What earlier snapshots have learned, by attribute name, so that later ones copy less.

    Attributes:
        constant: large tensors and arrays that were not written. They are no longer copied.
        written: those that were.
        growing: lists that steps append to. Their entries are not copied.
        layers: the attributes of torch layers that hold only constants, which need no search while unchanged.
    """

    constant: set[Hashable] = field(default_factory=set)
    written: set[Hashable] = field(default_factory=set)
    growing: set[Hashable] = field(default_factory=set)
    layers: WeakKeyDictionary[nn.Module, dict[str, Any]] = field(default_factory=WeakKeyDictionary)


class Snapshot:
    """The state of some objects at one moment. Restoring keeps their identities, and never waits for a GPU.

    Args:
        skip: ids of objects to leave out.
        usage: shared by the snapshots of the same objects.
        copies: False only finds the tensors, arrays and generators, for :meth:`again`.
    """

    def __init__(self, skip: Collection[int] = (), usage: Usage | None = None, *, copies: bool = True) -> None:
        self._copies_leaves = copies
        self._seen, self._usage = set(skip), usage or Usage()
        self._stores: list[MutableMapping[Any, Any]] = []
        self._copies: list[dict[Any, Any]] = []
        self._collections: list[tuple[Any, list[Any], Hashable]] = []
        self._tensors: list[tuple[Tensor, Tensor, Tensor | None, bool]] = []
        self._arrays: list[tuple[np.ndarray, np.ndarray, Hashable]] = []
        self._versions: list[tuple[Tensor, int, Hashable, bool]] = []
        self._generators: list[Callable[[], Any]] = []
        self._leaves: list[tuple[Any, Hashable]] = []  # tensors, arrays and generators
        self._empty: list[dict[Any, Any]] = []
        self.parameters: list[Tensor] = []  # found but not saved; see `add_tensor`

    def add(self, value: Any, name: Hashable = None, depth: int = 0) -> None:
        """Save a value and what it holds. Large tensors without a ``name`` are always copied."""
        if type(value) in IMMUTABLE or id(value) in self._seen or depth > MAX_DEPTH:
            return
        self._seen.add(id(value))
        if type(value) is Tensor:
            self._add_leaf(value, name)
        elif isinstance(value, nn.Module):
            self._add_module(value, depth)
        elif isinstance(value, dict):
            self.add_dict(value)
            self._add_entries(value.values(), name, depth)
        elif isinstance(value, tuple):
            self._add_entries(value, name, depth)
        elif isinstance(value, (list, deque, set)):
            self._collections.append((value, [*value], name))
            if isinstance(value, list) and name not in self._usage.growing:
                self._add_entries(value, name, depth)
        elif isinstance(value, nn.Parameter):
            self.parameters.append(value)
        elif isinstance(value, LEAVES) or type(value) is random.Random:
            self._add_leaf(value, name)
        elif isinstance(value, MethodType) and is_plain_object(value.__self__) and not is_ours(type(value.__self__)):
            self.add(value.__self__, name, depth)
        elif is_plain_object(value):
            self.add_attributes(value, depth)

    def _add_leaf(self, value: Any, name: Hashable) -> None:
        if not self._copies_leaves:
            self._leaves.append((value, name))
        elif isinstance(value, Tensor):
            self.add_tensor(value, name)
        elif isinstance(value, np.ndarray):
            is_unwritten = value.nbytes > LARGE_BYTES and name in self._usage.constant
            if value.flags.writeable and not is_unwritten and not isinstance(value, np.memmap):
                self._arrays.append((value, value.copy(), name))
        elif isinstance(value, (torch.Generator, np.random.RandomState)):
            self._generators.append(partial(value.set_state, value.get_state()))  # type: ignore[arg-type]
        elif isinstance(value, np.random.Generator):
            self._generators.append(partial(setattr, value.bit_generator, "state", value.bit_generator.state))
        else:
            self._generators.append(partial(value.setstate, value.getstate()))

    def is_current(self) -> bool:
        """Whether all containers still hold the same objects."""
        return (
            self._has_same_stores() and not any(self._empty) and all(is_same(*each[:2]) for each in self._collections)
        )

    def again(self) -> Snapshot:
        """A snapshot of the objects that this one has found, without searching for them; see :meth:`is_current`."""
        new = Snapshot(self._seen, self._usage)
        new._stores, new._copies, new._collections = [*self._stores], [*self._copies], [*self._collections]
        new.parameters = [*self.parameters]
        for leaf in self._leaves:
            new._add_leaf(*leaf)
        return new

    def _has_same_stores(self) -> bool:
        stores, copies = self._stores, self._copies
        return [*map(len, stores)] == [*map(len, copies)] and are_identical(contents(stores), contents(copies))

    def _add_entries(self, entries: Collection[Any], name: Hashable, depth: int) -> None:
        if len(entries) <= MAX_ENTRIES and not IMMUTABLE.issuperset(map(type, entries)):
            for entry in [*entries]:
                self.add(entry, name, depth + 1)

    def _add_module(self, module: nn.Module, depth: int) -> None:
        for store in (module._buffers, module._parameters, module._modules):
            if not store:
                self._empty.append(store)
            else:
                self.add_dict(store)
                for value in store.values():
                    if id(value) not in self._seen:
                        self.add(value, None, depth)
        attributes, is_layer = vars(module), type(module).__module__.startswith("torch.nn.")
        known = self._usage.layers.get(module) if is_layer else None
        if known and len(known) == len(attributes) and are_identical(known.values(), attributes.values()):
            self._stores.append(attributes)
            self._copies.append(known)
            return
        self.add_attributes(module, depth)
        if is_layer and all(is_constant(attributes[key]) for key in attributes.keys() - INTERNAL):
            self._usage.layers[module] = attributes.copy()

    def add_attributes(self, owner: Any, depth: int = 0) -> None:
        """Save the attributes of any object."""
        attributes = attributes_of(owner)
        self.add_dict(attributes)
        kind: type = type(owner)
        for key in attributes.keys() - INTERNAL:
            if type(attributes[key]) not in IMMUTABLE:
                self.add(attributes[key], (kind, key), depth + 1)

    def add_dict(self, store: MutableMapping[Any, Any]) -> None:
        """Save which objects a dictionary holds, but not their state."""
        self._stores.append(store)
        self._copies.append(dict(store))

    def add_tensor(self, tensor: Tensor, name: Hashable = None, *, expect_constant: bool = False) -> None:
        """Save a tensor. With ``expect_constant``, its values are copied only once it is known to be written."""
        if not is_writable(tensor):
            return
        data, copies = untracked(tensor), True
        may_be_constant = name is not None and name not in self._usage.written and not tensor.is_inference()
        if may_be_constant and (expect_constant or data.nbytes > LARGE_BYTES):
            copies = not expect_constant and name not in self._usage.constant
            self._versions.append((tensor, tensor._version, name, copies))
        self._tensors.append((tensor, data, Tensor.clone(data) if copies else None, tensor.requires_grad))

    def learn(self) -> list[Tensor]:
        """Update the usage with what has changed since; returns the written tensors that cannot be restored."""
        usage = self._usage
        usage.growing.update(name for now, then, name in self._collections if name and len(now) > len(then))
        for array, values, name in self._arrays:
            if name is not None and array.nbytes > LARGE_BYTES and name not in usage.written:
                (usage.constant if array.tobytes() == values.tobytes() else usage.written).add(name)
        for tensor, version, name, _ in self._versions:
            (usage.constant if tensor._version == version else usage.written).add(name)
        usage.constant -= usage.written
        return [tensor for tensor, version, _, copied in self._versions if not copied and tensor._version != version]

    def restore(self) -> None:
        """Put everything back; may be called repeatedly."""
        for store, saved in () if self._has_same_stores() else zip(self._stores, self._copies):
            if len(store) != len(saved) or not are_identical(store.values(), saved.values()) or [*store] != [*saved]:
                store.clear()
                for key, value in saved.items():
                    store[key] = value
        for collection, entries, _ in self._collections:
            if not is_same(collection, entries):
                collection.clear()
                (collection.update if isinstance(collection, set) else collection.extend)(entries)
        for saved_tensor in self._tensors:
            restore_tensor(*saved_tensor)
        for array, values, _ in self._arrays:
            array[...] = values
        for restore in self._generators:
            restore()


def is_constant(value: Any) -> bool:
    return type(value) in IMMUTABLE or (isinstance(value, tuple) and all(map(is_constant, value)))


def contents(stores: Collection[Mapping[Any, Any]]) -> Iterable[Any]:
    """All values and keys of some dictionaries."""
    return chain(*[store.values() for store in stores], *stores)


def is_same(collection: Collection[Any], entries: list[Any]) -> bool:
    return len(collection) == len(entries) and are_identical(collection, entries)


def are_identical(these: Iterable[Any], those: Iterable[Any]) -> bool:
    return all(map(is_, these, those))


def restore_tensor(tensor: Tensor, data: Tensor, values: Tensor | None, requires_grad: bool) -> None:
    if tensor.data_ptr() != data.data_ptr() or tensor.shape != data.shape or tensor.stride() != data.stride():
        tensor.data = data
    if tensor.requires_grad != requires_grad and tensor.is_leaf:
        tensor.requires_grad_(requires_grad)
    if values is not None:
        may_be_read_only = data.is_cpu and not data.untyped_storage().resizable()  # such as a mapped file
        if not (may_be_read_only and torch.equal(data, values)):
            data.copy_(values)
