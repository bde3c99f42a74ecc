"""Warns of what steps create and clients cannot own: snapshots of layers, and objects built from one client's data."""

from __future__ import annotations

import math
import warnings
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributions import Distribution, Transform
from torch.nn.modules.loss import _Loss
from torchmetrics import Metric

from lightning_fed._lightning.patches import ACTIVE
from lightning_fed.federation.clients.creation_flags import CreationFlags
from lightning_fed.federation.clients.foreign_reads import ForeignReads
from lightning_fed.federation.clients.places import CONTENTS, Place
from lightning_fed.federation.clients.rebuilt_layers import replacement_error
from lightning_fed.federation.clients.values import atoms_of, is_constant, is_data, is_leaf
from lightning_fed.module_state.objects import closure_of, is_ours, walk

MAX_PARTS, MAX_ENTRIES = 200, 16  # that are searched of an object, and of a tensor


class SharedCreations:
    """Follows the functions, distributions and layers that turns add to a module."""

    def __init__(self, module: nn.Module) -> None:
        self.reads = ForeignReads(module)
        self._new: dict[str, Any] = {}  # by name, the objects of this joint step
        self._earlier: dict[str, Any] = {}  # and those of the previous one
        self._converted: dict[str, str] = {}  # by name, the class of an object that numbers have replaced
        self._with_weights: set[str] = set()
        self._flags = CreationFlags()

    def add(self, created: Mapping[str, Any], common: Container[int], found: list[Place]) -> None:
        """A turn has ended.

        Args:
            created: its objects by name.
            common: the ids of the module's earlier ones.
            found: the places that it has made per client.
        """
        replaced = []
        for name, value in created.items():
            opaque = [atom for atom in atoms_of(value, common) if not (is_constant(atom) or is_leaf(atom))]
            if all(isinstance(atom, dict) and is_ours(type(atom)) for atom in opaque):
                continue  # equal to the earlier value, like the first weight of `weight_norm`; or a record for monitors
            self._new[name] = value
            replaced.append(name)
            self._flags.add(name, found)
            if any(map(has_weights, opaque)):
                self._count_weights(name)
        self.reads.end_turn(replaced)

    def add_replacements(self, changes: Iterable[tuple[Place, Any]], common: Container[int]) -> None:
        """``changes`` has the places that a turn has changed and that stay shared, each with its earlier value."""
        for place, old in changes:
            if switches_function(place, old):
                warnings.warn(
                    f"A training step has replaced the function {place.name!r} for all clients of its process, and "
                    "checkpoints do not hold that. Choose it in every step by a flag, which is per client and saved.",
                    stacklevel=1,
                )
            elif place.key is not None and not is_data(old, common) and has_numbers(place.stored, common):
                self._new[place.name], self._converted[place.name] = place.stored, type(old).__name__

    def _warn_of_first_values(self, per_client: set[str]) -> None:
        """A conversion is harmless, unless it was the first of many updates."""
        for name, kind in self._converted.items():
            if any(f"{each.removesuffix(CONTENTS)}.".startswith(f"{name}.") for each in per_client):
                self._earlier.pop(name, None)
                self._new.pop(name, None)
                warnings.warn(
                    f"Training steps change {name!r}, which began as a {kind}. Clients cannot own one, so all start "
                    "from what the first client's step made of it. Convert it to plain numbers, a list or a tensor in "
                    "__init__.",
                    stacklevel=1,
                )
        self._converted = {name: kind for name, kind in self._converted.items() if name in self._new}

    def _count_weights(self, name: str) -> None:
        """The first ones set the module up; later ones are snapshots."""
        if name in self._with_weights:
            warnings.warn(
                f"Training steps put new layers or parameters into {name!r}, which the clients of a process share and "
                "checkpoints do not hold. Keep cloned tensors instead, or copy the weights into a frozen submodule.",
                stacklevel=1,
            )
        self._with_weights.add(name)

    def end_step(self, of_clients: Mapping[int, Mapping[str, Any]], num_clients: int) -> None:
        """An object matters if it outlasts a joint step, and not if every turn builds it anew."""
        self.reads.close()
        if self._converted and num_clients > 1:
            self._warn_of_first_values({name for own in of_clients.values() for name in own})
        kept = {name: value for name, value in self._earlier.items() if name not in self._new}
        self._earlier, self._new = self._new, {}
        for name, value in kept.items():
            self._flags.warn(name, of_clients.values())
            parts = islice(walk([(0, value)], parts_of), MAX_PARTS)
            if num_clients > 1 and any(is_computed(part) or has_buffers(part) for _, part in parts):
                warn_of_computed(name)


def warn_of_computed(name: str) -> None:
    warnings.warn(
        f"A training step has created {name!r}, which holds computed numbers or class weights and which the clients of "
        "a process share. If these come from a minibatch, all clients use one client's. Keep the numbers in an "
        "attribute or a buffer, which is per client and saved, and build any object from them in every step.",
        stacklevel=1,
    )


def added_layers(module: nn.Module, earlier: Container[int], rebuilt: Container[str]) -> dict[str, Any]:
    """Steps may create layers without state, such as a loss with class weights. ``earlier`` has the others' ids."""
    added = {name: part for name, part in module.named_modules() if id(part) not in earlier and name not in rebuilt}
    if any(has_weights(x) or (has_buffers(x) and not isinstance(x, _Loss)) for x in added.values()):
        raise replacement_error(module)
    return added


def switches_function(place: Place, old: Any) -> bool:
    """Whether user code has put other code there. That stays shared, so a switch at one step reaches idle clients."""
    both = [each.func if isinstance(each, partial) else each for each in (old, place.stored)]
    codes = {getattr(x, "__code__", x) for x in both if isinstance(x, (FunctionType, MethodType, BuiltinFunctionType))}
    return len(codes) == 2 and (id(place.owner), place.key) not in ACTIVE


def has_numbers(value: Any, common: Container[int]) -> bool:
    """Whether it is data other than a flag or a placeholder."""
    atoms = atoms_of(value, common)
    return is_data(value, common) and any(is_leaf(atom) or type(atom) in (int, float) for atom in atoms)


def has_weights(value: Any) -> bool:
    return isinstance(value, nn.Parameter) or (isinstance(value, nn.Module) and any(True for _ in value.parameters()))


def has_buffers(value: Any) -> bool:
    return isinstance(value, nn.Module) and any(True for _ in value.buffers(recurse=False))


def parts_of(_: int, value: Any) -> list[tuple[int, Any]]:
    parts: Iterable[Any] = ()
    if isinstance(value, FunctionType):
        parts = dict(closure_of(value)), value.__defaults__, value.__kwdefaults__
    elif isinstance(value, partial):
        parts = value.func, value.args, value.keywords
    elif isinstance(value, list | tuple | dict):
        parts = dict.values(value) if isinstance(value, dict) else value
    elif isinstance(value, Distribution | Transform):
        parts = vars(value).values()
    elif isinstance(value, nn.Module) and not isinstance(value, Metric) and not has_weights(value):
        parts = *value.children(), *(each for name, each in vars(value).items() if not name.startswith("_"))
    return [(0, part) for part in islice(parts, MAX_PARTS)]


def is_computed(value: Any) -> bool:
    """Whether a number, or one in a tensor, has more significant digits than a hyperparameter would."""
    numbers, precision = [value] if isinstance(value, float) else [], 2e-7  # a float may come from float32
    if type(value) in (Tensor, nn.Parameter) and value.is_floating_point():
        precision = max(precision, torch.finfo(value.dtype).eps)
        with suppress(RuntimeError):  # such as a sparse tensor, or one that has escaped from vmap
            numbers = value.detach().flatten()[:MAX_ENTRIES].tolist()
    return any(math.isfinite(x) and not math.isclose(x, float(f"{x:.4g}"), rel_tol=precision) for x in numbers)
