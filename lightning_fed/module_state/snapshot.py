"""Saves the mutable state of modules and other Python objects, and restores it in place."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Hashable, Iterable, MutableMapping
from dataclasses import dataclass, field
from itertools import chain, islice, repeat
from types import MethodType
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from lightning_fed.module_state.generators import is_generator, position_of, set_position
from lightning_fed.module_state.objects import MAX_DEPTH, attributes_of, has_own_attributes, is_ours, is_plain_object
from lightning_fed.module_state.references import References, is_unchanged
from lightning_fed.module_state.script_modules import stores_of
from lightning_fed.module_state.tensor_subclasses import is_variable
from lightning_fed.module_state.weight_views import storage_of

IMMUTABLE = {bool, int, float, complex, str, bytes, type(None), torch.dtype, torch.device, type(lambda: None)}
INTERNAL = {*vars(nn.Module()), "_trainer", "_defaults", "_persistent", "_reductions", "_metric_attributes"}
HOOKS = [name for name in vars(nn.Module()) if name.startswith(("_forward_", "_backward_"))]
LARGE_BYTES = 2**20
MAX_ENTRIES = 2048  # of a container whose entries are saved too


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

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy learns anew, since ids and weak references cannot be copied."""
        return Usage, ()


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
        self._references = References()
        self._reused: list[References] = []
        self._lengths: list[tuple[list[Any], int, Hashable]] = []
        self._tensors: list[tuple[Tensor, Tensor, Tensor | None, bool]] = []
        self._gradients: list[tuple[Tensor, Tensor | None]] = []
        self._sparse: list[tuple[Tensor, int, Tensor]] = []
        self._arrays: list[tuple[np.ndarray, np.ndarray, Hashable]] = []
        self._versions: list[tuple[Tensor, int, Hashable, bool]] = []
        self._generators: list[tuple[Any, Any]] = []
        self._leaves: list[tuple[Any, Hashable]] = []  # tensors, arrays and generators
        self.parameters: list[Tensor] = []  # found but not saved; see `add_tensor`

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy is empty, since a snapshot may hold patches that cannot be pickled."""
        return Snapshot, ()

    def add(self, value: Any, name: Hashable = None, depth: int = 0) -> None:
        """Save a value and what it holds. Large tensors without a ``name`` are always copied."""
        if type(value) in IMMUTABLE or id(value) in self._seen or depth > MAX_DEPTH:
            return
        self._seen.add(id(value))
        if isinstance(value, (dict, list, deque, set)) and has_own_attributes(value):
            self.add_attributes(value, depth)
        if type(value) is Tensor:
            self._add_leaf(value, name)
        elif isinstance(value, nn.Module):
            self._add_module(value, depth)
        elif isinstance(value, dict):
            self.add_dict(value)
            self._add_entries(value.values(), name, depth, value.keys())
        elif isinstance(value, tuple):
            self._add_entries(value, name, depth)
        elif isinstance(value, (deque, set)):
            self._references.add(value)
        elif isinstance(value, list):
            self._references.add(value)
            self._lengths.append((value, len(value), name))
            self._add_entries(() if name in self._usage.growing else value, name, depth)
        elif isinstance(value, nn.Parameter):
            self.parameters.append(value)
        elif isinstance(value, (Tensor, np.ndarray)) or is_generator(value):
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
        else:
            self._generators.append((value, position_of(value)))

    def is_current(self) -> bool:
        """Whether all containers still hold the same objects. An empty snapshot is never current."""
        return bool(self._seen) and self._references.is_unchanged()

    def again(self) -> Snapshot:
        """A snapshot of the objects that this one has found, without searching for them; see :meth:`is_current`."""
        new = Snapshot(self._seen, self._usage)
        new._reused, new._lengths, new.parameters = [self._references], [*self._lengths], [*self.parameters]
        for leaf in self._leaves:
            new._add_leaf(*leaf)
        return new

    def _add_entries(self, entries: Collection[Any], name: Hashable, depth: int, keys: Iterable[Any] = ()) -> None:
        entries = [*islice(entries, MAX_ENTRIES + 1)]  # a subclass of tuple may refuse `len`, as e3nn's do
        if len(entries) <= MAX_ENTRIES and not IMMUTABLE.issuperset(map(type, entries)):
            for entry, key in zip(entries, chain(keys, repeat(None))):  # one list may grow, but not its neighbors
                self.add(entry, name and (name, key if type(key) is str else None), depth + 1)

    def _add_module(self, module: nn.Module, depth: int) -> None:
        for store in stores_of(module):
            if not store:
                self._references.add_plain(store, {})
            else:
                self.add_dict(store)
                for value in store.values():
                    if id(value) not in self._seen:
                        self.add(value, None, depth)
        attributes, is_layer = vars(module), type(module).__module__.startswith("torch.nn.")
        for hooks in map(attributes.get, HOOKS):  # a first step may install some, and note that in an attribute
            if hooks is not None:
                self._references.add_plain(hooks, {**hooks})
        known = self._usage.layers.get(module) if is_layer else None
        if known and is_unchanged(attributes, known):
            self._references.add_plain(attributes, known)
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
        self._references.add(store)

    def add_tensor(self, tensor: Tensor, name: Hashable = None, *, expect_constant: bool = False) -> None:
        """Save a tensor. With ``expect_constant``, its values are copied only once it is known to be written."""
        if tensor.is_sparse and not (tensor.requires_grad or tensor.is_inference()):
            self._add_sparse(tensor)
        if not is_writable(tensor):
            return
        if is_variable(tensor):
            self._gradients.append((tensor, None if tensor.grad is None else tensor.grad.clone()))
        data, copies = untracked(tensor), True
        may_be_constant = name is not None and name not in self._usage.written and not tensor.is_inference()
        if may_be_constant and (expect_constant or data.nbytes > LARGE_BYTES):
            copies = not expect_constant and name not in self._usage.constant
            self._versions.append((tensor, tensor._version, name, copies))
        self._tensors.append((tensor, data, Tensor.clone(data) if copies else None, tensor.requires_grad))

    def _add_sparse(self, tensor: Tensor) -> None:
        """Most are constant, such as the edges of a graph, and are then copied only once."""
        name = tensor.layout, tensor.shape
        self._versions.append((tensor, tensor._version, name, copies := name not in self._usage.constant))
        if copies:
            self._sparse.append((tensor, tensor._version, tensor.clone()))

    def discard(self, ids: Collection[int]) -> None:
        """Do not restore the tensors with these ids."""
        self._tensors = [saved for saved in self._tensors if id(saved[0]) not in ids]

    def spare(self, weights: Iterable[Tensor]) -> None:
        """Do not restore the values of the views of these tensors, which would undo changes of the weights."""
        storages = {*map(storage_of, weights if self._tensors else ())} - {0}
        for index, (tensor, data, _, requires_grad) in enumerate(self._tensors):
            if storage_of(data) in storages:
                self._tensors[index] = tensor, data, None, requires_grad

    def add_memory_of(self, earlier: Snapshot) -> None:
        """Save what restoring an earlier snapshot overwrites, which may have passed to another owner since."""
        known = {data.data_ptr() for _, data, _, _ in self._tensors}
        for _, data, values, _ in earlier._tensors:
            if values is not None and data.data_ptr() not in known:
                self.add_tensor(data)
        for array, _, _ in earlier._arrays:
            self.add(array)

    def learn(self) -> list[Tensor]:
        """Update the usage with what has changed since; returns the written tensors that cannot be restored."""
        usage = self._usage
        usage.growing.update(name for now, then, name in self._lengths if name and len(now) > then)
        for array, values, name in self._arrays:
            if name is not None and array.nbytes > LARGE_BYTES and name not in usage.written:
                (usage.constant if array.tobytes() == values.tobytes() else usage.written).add(name)
        saved = self._tensors if any(copied for *_, copied in self._versions) else ()  # none once the usage is known
        copies = {id(tensor): (data, old) for tensor, data, old, _ in saved if old is not None}
        for tensor, version, name, _ in self._versions:
            is_same = tensor._version == version
            if is_same and id(tensor) in copies:  # only values show a write through `.data`; a GPU waits once
                is_same = torch.equal(*copies[id(tensor)])
            (usage.constant if is_same else usage.written).add(name)
        usage.constant -= usage.written
        return [tensor for tensor, version, _, copied in self._versions if not copied and tensor._version != version]

    def restore(self) -> None:
        """Put everything back; may be called repeatedly."""
        for references in (*self._reused, self._references):
            references.restore()
        for saved_tensor in self._tensors:
            restore_tensor(*saved_tensor)
        for tensor, gradient in self._gradients:
            tensor.grad = None if gradient is None else gradient.clone()
        for tensor, version, earlier in self._sparse:
            if tensor._version != version:
                tensor.copy_(earlier)
        for array, values, _ in self._arrays:
            array[...] = values
        for generator, position in self._generators:
            set_position(generator, position)


def tensors_in(value: Any) -> list[Tensor]:
    """The tensors that a snapshot of a value would save."""
    found = Snapshot(copies=False)
    found.add(value)
    return [leaf for leaf, _ in found._leaves if isinstance(leaf, Tensor)]


def is_constant(value: Any) -> bool:
    return type(value) in IMMUTABLE or (isinstance(value, tuple) and all(map(is_constant, value)))


def restore_tensor(tensor: Tensor, data: Tensor, values: Tensor | None, requires_grad: bool) -> None:
    if tensor.data_ptr() != data.data_ptr() or tensor.shape != data.shape or tensor.stride() != data.stride():
        tensor.data = data
    if tensor.requires_grad != requires_grad and tensor.is_leaf:
        tensor.requires_grad_(requires_grad)
    if values is not None:
        may_be_read_only = data.is_cpu and not data.untyped_storage().resizable()  # such as a mapped file
        if not (may_be_read_only and torch.equal(data, values)):
            data.copy_(values)
