"""Checksums of the values that user code can reach. The search has limits, so it can miss some."""

from __future__ import annotations

import gc
import inspect
import itertools
import sys
import zlib
from argparse import Namespace
from collections import deque
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from enum import Enum
from functools import partial
from io import IOBase
from operator import length_hint
from queue import Queue
from threading import Thread
from types import BuiltinMethodType, CodeType, FunctionType, MethodType, MethodWrapperType, ModuleType, SimpleNamespace
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributions import Distribution, Transform
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import Dataset

from lightning_fed._lightning import Callback, LightningModule, Trainer
from lightning_fed.module_state.checksums import crc32
from lightning_fed.module_state.generators import is_generator, position_bytes
from lightning_fed.module_state.objects import (
    INFRASTRUCTURE,
    LIBRARIES,
    closure_of,
    has_dict,
    is_ours,
    is_plain_object,
    package_of,
    walk,
)
from lightning_fed.module_state.tensor_subclasses import is_variable

MAX_VALUES, MAX_ENTRIES, MAX_NUMBERS = 20_000, 200, 1 << 16
NUMBERS = (int, float, np.number, Tensor, np.ndarray)
PLAIN = (type(None), bool, int, float, complex, str, bytes, np.generic, itertools.count)
TORCH_HOOKS = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks")
OTHER_HOOKS = (
    "_backward_hooks",
    "_post_accumulate_grad_hooks",
    "_optimizer_step_pre_hooks",
    "_optimizer_step_post_hooks",
)
OPAQUE = (Distribution, Transform, Queue, LRScheduler)  # clients share these, although the module holds them
PRINTED = ("omegaconf", "pandas", "array", "fractions", "decimal")  # likewise; they are compared as text
IMMUTABLE = (frozenset, range, slice)  # likewise
WITH_SHARED_ATTRIBUTES = (list, deque, set)  # of a subclass, clients own only the entries
WITH_OWN_RULES = (type, nn.Module, Optimizer, LRScheduler)
# Instances of their classes report, or are parts of the Trainer.
REPORTING = {*(INFRASTRUCTURE - LIBRARIES), "lightning", "pytorch_lightning", "logging", "tqdm", "wandb"}
HOLDERS = (SimpleNamespace, Namespace, Dataset, Distribution, Transform)
FRAMEWORK = {*vars(LightningModule())}
MODULE_ATTRIBUTE = "the module's attribute"
ATTACHED = "the attribute"

Name = tuple[str, str]  # the kind of value, such as "the global", and an expression for it
Found = Iterator[tuple[Name, Any]]


def outside_values(module: nn.Module, own: Container[int]) -> dict[Name, Any]:
    """Checksums of the iterators, numbers and generators that a module can reach, but not in the objects ``own``."""
    of_clients = {*map(id, (*module.parameters(), *module.buffers()))}
    trainer = getattr(module, "_trainer", None)
    found = searched_values(module, trainer)
    callbacks = {id(each) for each in getattr(trainer, "callbacks", ()) if not isinstance(each, nn.Module)}
    in_callbacks = tuple(f"{path}." for (_, path), value in found if id(value) in callbacks)

    def is_outside(name: Name, value: Any) -> bool:
        is_state = (isinstance(value, NUMBERS) or is_generator(value)) and id(value) not in of_clients
        is_held = name[1].startswith(in_callbacks)
        return isinstance(value, Iterator) or (is_state and (name[0] != MODULE_ATTRIBUTE or is_held))

    held = [(path, value) for (kind, path), value in found if kind == MODULE_ATTRIBUTE]
    held = [(path, value) for path, value in held if id(value) not in own or isinstance(value, WITH_SHARED_ATTRIBUTES)]
    return checksums_of(each for each in (*found, *attached_values(module, trainer, held, own)) if is_outside(*each))


def searched_values(module: nn.Module, trainer: Any) -> list[tuple[Name, Any]]:
    """The module, the hooks of parameters and optimizers, and installed packages' code, each with its own limit."""
    found, code = list[tuple[Name, Any]](), list[tuple[Name, Any]]()

    def children(name: Name, value: Any) -> Iterable[tuple[Name, Any]]:
        if not is_in_code and is_installed_code(value) and package_of(value) != package_of(type(module)):
            code.append((name, value))
        elif name[0] != MODULE_ATTRIBUTE or not is_printed(value):  # a config's text covers its many nodes
            yield from (each for each in references(name, value) if id(each[1]) not in known)

    owners = *module.parameters(), *getattr(trainer, "optimizers", ())
    hooks = (hook for owner in owners for kind in OTHER_HOOKS for hook in (getattr(owner, kind, None) or {}).values())
    of_hooks = [(("the hook", type(getattr(hook, "__self__", hook)).__name__), hook) for hook in hooks]
    for roots in ([((MODULE_ATTRIBUTE, type(module).__name__), module)], of_hooks, code):
        is_in_code, known = roots is code, {id(value) for _, value in found if not isinstance(value, PLAIN)}
        found += itertools.islice(walk(roots, children), MAX_VALUES // 10)
    return found


def is_installed_code(value: Any) -> bool:
    origin = sys.modules.get(value.__module__) if isinstance(value, (type, FunctionType)) else None
    return "-packages" in (getattr(origin, "__file__", None) or "")  # site-packages, or Debian's dist-packages


def attached_values(module: nn.Module, trainer: Any, held: Iterable[tuple[str, Any]], own: Container[int]) -> Found:
    """The public attributes of tensors, the data module, the Trainer, hook objects and libraries' objects."""
    owners = {**dict(module.named_parameters()), "trainer": trainer, "datamodule": getattr(trainer, "datamodule", None)}
    owners |= dict(module.named_buffers())
    owners["precision_plugin"] = getattr(trainer, "precision_plugin", None)
    of_data = getattr(owners["datamodule"], "__dict__", {})
    owners |= {f"datamodule.{key}": each for key, each in of_data.items() if isinstance(each, torch.utils.data.Dataset)}
    hooks = (hook for layer in module.modules() for kind in TORCH_HOOKS for hook in getattr(layer, kind).values())
    of_hooks = {id(getattr(hook, "__self__", hook)) for hook in hooks}
    optimizers = [*map(id, getattr(trainer, "optimizers", ()))]  # whose schedulers are per client
    trained = {id(each) for optimizer in getattr(trainer, "optimizers", ()) for each in parameters_of(optimizer)}
    for path, value in held:
        if id(value) in of_hooks and is_users(type(value).__module__) and not isinstance(value, (nn.Module, Callback)):
            owners[f"{path}.{type(value).__name__}"] = value
        elif is_printed(value):
            yield (ATTACHED, path), hash(str(value))
        elif is_unsearched(value) or (
            isinstance(value, OPAQUE) and id(getattr(value, "optimizer", None)) not in optimizers
        ):
            owners[path] = value
        elif isinstance(value, Optimizer) and trained.isdisjoint(map(id, weights := parameters_of(value))):
            # It goes on training the first client's, unless they are parameters, whose `data` are swapped.
            yield (ATTACHED, f"{path}.param_groups"), next(filter(is_variable, weights), None)
            yield from itertools.islice(walk([((ATTACHED, f"{path}.state"), value.state)], references), MAX_ENTRIES)
        elif inner := [*hidden_in(path, value)]:
            yield from itertools.islice(walk(inner, partial(entries_outside, own)), MAX_ENTRIES)
    for optimizer in getattr(trainer, "optimizers", ()):  # whose numbers are per client
        streams = ((key, x) for key, x in vars(optimizer).items() if is_generator(x) or isinstance(x, Iterator))
        yield from (((ATTACHED, f"{type(optimizer).__name__}.{key}"), each) for key, each in streams)
    settings = inspect.signature(Trainer).parameters
    for path, owner in owners.items():
        for key, value in getattr(owner, "__dict__", {}).items():
            if not (key.startswith("_") or key in settings or (id(owner) in of_hooks and is_activation(value))):
                yield (ATTACHED, f"{path}.{key}"), value


def is_unsearched(value: Any) -> bool:
    """Whether it has a lock or a library's base class, as a sampler does. What owns a file or a thread only reports."""
    kinds = type(value).__mro__
    is_searched = is_plain_object(value) and not isinstance(value, WITH_SHARED_ATTRIBUTES)
    if is_searched or not has_dict(value) or isinstance(value, WITH_OWN_RULES) or is_ours(kinds[0]):
        return False
    is_program = is_users(kinds[0].__module__) and {*map(package_of, kinds)}.isdisjoint(REPORTING)
    reports = any(isinstance(each, (IOBase, Thread)) for each in vars(value).values())
    return isinstance(value, Dataset) or (is_program and not reports)


def is_printed(value: Any) -> bool:
    """Whether clients share it and its text tells its value. Some YAML parsers return a subclass of ``float``."""
    package = package_of(type(value))
    is_number = isinstance(value, (int, float)) and is_users(package) and not isinstance(value, Enum)
    return is_number or package in PRINTED or isinstance(value, IMMUTABLE)


def parameters_of(optimizer: Optimizer) -> list[Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def hidden_in(path: str, value: Any) -> Found:
    """The contents of a container that the search for per-client state does not enter."""
    if isinstance(value, partial) and not is_ours(value.func):
        yield from (((ATTACHED, f"{path}.{key}"), getattr(value, key)) for key in ("func", "args", "keywords"))
    elif isinstance(value, (MethodType, BuiltinMethodType, MethodWrapperType)):
        if not isinstance(value.__self__, (dict, list, deque)):  # such as `history.append`
            yield (ATTACHED, f"{path}.__self__"), value.__self__
    elif isinstance(value, bytearray):
        yield (ATTACHED, path), zlib.crc32(value[:MAX_NUMBERS])
    elif isinstance(value, WeakKeyDictionary):
        yield (ATTACHED, path), [*itertools.islice(value.values(), MAX_ENTRIES)]
    elif isinstance(value, np.ndarray) and value.dtype == object:  # of which clients own only the references
        yield (ATTACHED, path), [each for each in value.flat[:MAX_ENTRIES] if isinstance(each, (list, dict))]


def entries_outside(own: Container[int], name: Name, value: Any) -> Found:
    if id(value) in own:
        return
    if isinstance(value, (dict, list, tuple, deque)):
        yield from references(name, value)
    elif has_dict(value) and is_plain_object(value) and not is_ours(type(value)):
        yield from (each for each in attributes(name, value) if not is_activation(each[1]))


def is_activation(value: Any) -> bool:
    """Such a tensor is stored for the rest of its step."""
    return isinstance(value, Tensor) and value.grad_fn is not None


def reachable(roots: Iterable[tuple[Name, Any]], limit: int) -> Found:
    """At most ``limit`` values, nearest first."""
    return itertools.islice(walk(roots, references), limit)


def checksums_of(found: Found) -> dict[Name, Any]:
    checksums: dict[Name, Any] = {}
    for name, value in found:
        if (checksum := checksum_of(value)) is not None:
            checksums.setdefault(name, checksum)
    return checksums


def checksum_of(value: Any) -> Any:
    """A summary of the value itself, without what it refers to; None if it has none."""
    if isinstance(value, PLAIN):
        return hash(value) if isinstance(value, (str, bytes, int)) and type(value) is not bool else repr(value)
    if is_generator(value):
        return zlib.crc32(position_bytes(value))
    if isinstance(value, Tensor):
        is_plain = type(value) in (Tensor, nn.Parameter) and value.layout == torch.strided and value.is_cpu
        with suppress(RuntimeError, NotImplementedError):  # such as one that has escaped from vmap
            return crc32([thinned(value.detach(), MAX_NUMBERS)]) if is_plain else None
        return None
    if isinstance(value, np.ndarray):
        return None if value.dtype.hasobject else zlib.crc32(value.flat[:: value.size // MAX_NUMBERS + 1].tobytes())
    if isinstance(value, Iterator) and not is_users(type(value).__module__):
        return progress_of(value)
    return len(value) if isinstance(value, (dict, list, tuple, set, deque)) else None


def progress_of(iterator: Any, depth: int = 3) -> list[Any]:
    """What changes when an iterator advances: its remaining length, its counters, and the iterators that it reads."""
    parts = vars(iterator).values() if hasattr(iterator, "__dict__") else gc.get_referents(iterator)
    inner = [progress_of(part, depth - 1) for part in parts if depth and isinstance(part, Iterator)]
    remaining = length_hint(iterator) if type(iterator).__module__ == "builtins" else 0
    return [remaining, *inner, *(repr(part) for part in parts if isinstance(part, (int, float, itertools.count)))]


def thinned(tensor: Tensor, most: int) -> Tensor:
    """At most so many evenly spaced entries."""
    return tensor.reshape(-1)[:: tensor.numel() // most + 1]


def is_users(package: Any) -> bool:
    """Whether a module name belongs to the program or to a third-party library that it builds on."""
    return not isinstance(package, str) or package.partition(".")[0] not in LIBRARIES


def references(name: Name, value: Any) -> Found:
    """The values that one refers to, found without running its code."""
    kind, path = name
    if isinstance(value, dict):
        for key, entry in list(itertools.islice(dict.items(value), MAX_ENTRIES)):
            yield (kind, f"{path}[{key!r}]" if isinstance(key, PLAIN) else f"{path}[...]"), entry
    elif isinstance(value, (list, tuple, deque)):
        for index, entry in enumerate(list(itertools.islice(value, MAX_ENTRIES))):
            yield (kind, f"{path}[{index}]"), entry
    elif isinstance(value, partial):
        yield from ((name, value.func), ((kind, f"{path}.args"), value.args), (name, value.keywords))
    elif isinstance(value, MethodType):
        yield from ((name, value.__func__), (name, value.__self__))
    elif isinstance(value, (staticmethod, classmethod)):
        yield name, value.__func__
    elif isinstance(value, property):
        yield name, value.fget
    elif isinstance(value, FunctionType):
        yield from used_by(value)
    elif isinstance(value, type):
        for owner in filter(lambda owner: is_users(owner.__module__), value.__mro__):
            yield from attributes(("the class attribute", owner.__name__), owner)
    elif not isinstance(value, (*PLAIN, Tensor, np.ndarray, ModuleType)):
        yield from held_by(name, value)


def held_by(name: Name, value: Any) -> Found:
    """An object's attributes and class; of a library's object only those that lead back to user code."""
    if not has_dict(value):
        return
    if isinstance(value, nn.Module):
        for child, layer in value._modules.items():
            yield (name[0], f"{name[1]}.{child}"), layer
        yield from ((name, hook) for hooks in TORCH_HOOKS for hook in getattr(value, hooks).values())
        if name[0] != MODULE_ATTRIBUTE:  # the module's own weights are what is compared
            for own, tensor in (*value._parameters.items(), *value._buffers.items()):
                yield (name[0], f"{name[1]}.{own}"), tensor
    if is_users(type(value).__module__) or isinstance(value, HOLDERS) or type(value).__name__ == "LambdaCallback":
        yield from attributes(name, value, skipped=FRAMEWORK if isinstance(value, nn.Module) else ())
        yield name, type(value)
    elif isinstance(value, nn.Module) and type(value).__module__.startswith("torch.nn."):
        added = (each for each in attributes(name, value) if not isinstance(each[1], (*PLAIN, tuple, Tensor)))
        yield from ((path, each) for path, each in added if not path[1].rpartition(".")[2].startswith("_"))
    elif "__wrapped__" in vars(value):  # functools.lru_cache
        yield name, vars(value)["__wrapped__"]


def attributes(name: Name, owner: Any, skipped: Container[str] = ()) -> Found:
    """The entries of an object's or a class's ``__dict__``."""
    for attribute, value in list(vars(owner).items()):
        if attribute not in skipped and (not attribute.startswith("__") or isinstance(value, FunctionType)):
            yield (name[0], f"{name[1]}.{attribute}"), value


def used_by(function: FunctionType) -> Found:
    """The closure, default arguments and attributes of a function, and the globals that its code names."""
    name = function.__qualname__.rpartition("<locals>.")[2]  # methods of different classes must differ in it
    yield from attributes(("the function attribute", name), function)
    yield ("the function", name), vars(function).get("__wrapped__")
    if not is_users(function.__globals__.get("__name__")):
        return
    code = function.__code__
    for variable, value in closure_of(function):
        yield ("the closure variable", f"{name}.{variable}"), value
    positional = zip(reversed(code.co_varnames[: code.co_argcount]), reversed(function.__defaults__ or ()))
    for argument, default in (*positional, *(function.__kwdefaults__ or {}).items()):
        yield ("the default argument", f"{name}.{argument}"), default
    names = list(dict.fromkeys(names_in(code)))
    for used in filter(function.__globals__.__contains__, names):
        value = function.__globals__[used]
        yield ("the global", used), value
        if isinstance(value, ModuleType) and is_users(value.__name__):
            for attribute in filter(vars(value).__contains__, names):
                yield ("the global", f"{used}.{attribute}"), vars(value)[attribute]


def names_in(code: CodeType) -> Iterator[str]:
    """The global and attribute names in a function, its lambdas and its comprehensions."""
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from names_in(constant)
