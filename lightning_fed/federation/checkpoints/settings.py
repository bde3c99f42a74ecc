"""The settings of a run as plain values: a run that resumes must share them, but for those that may change."""

from __future__ import annotations

import dis
import hashlib
import inspect
import sys
from collections.abc import Mapping, Sequence
from functools import lru_cache, partial
from typing import Any

import numpy as np
import torch

from lightning_fed.federation.plan.local_work import LocalWork

PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
# Instructions that load a number. In Python 3.14, the argument of LOAD_COMMON_CONSTANT is an index.
NUMBERS = ("LOAD_CONST", "LOAD_SMALL_INT", *(["LOAD_COMMON_CONSTANT"] if sys.version_info >= (3, 15) else []))


def running_constructors(instance: object) -> list[dict[str, Any]]:
    """The arguments of each constructor that is running for an object, the innermost first.

    Only frames show an argument as its constructor has converted it, which is how checkpoints and pickles hold it.
    """
    levels: list[dict[str, Any]] = []
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals is globals():
        frame = frame.f_back
    while frame is not None and frame.f_code.co_name == "__init__":
        names, _, keywords, values = inspect.getargvalues(frame)
        if not names or values[names[0]] is not instance:
            break
        passed_on = values[keywords] if keywords is not None else {}
        levels.append({**{name: values[name] for name in names[1:]}, **passed_on})
        frame = frame.f_back
    return levels


def overridden_defaults(instance: object, settings: Mapping[str, Any]) -> dict[str, Any]:
    """The defaults of the settings that the user changed, as opposed to those that a class passes to its base."""
    constructors = [vars(kind)["__init__"] for kind in type(instance).__mro__[:-1] if "__init__" in vars(kind)]
    # Unwrapping leaves out deprecated keywords, which are compared under their current names.
    signatures = [inspect.signature(inspect.unwrap(each)).parameters for each in constructors]
    chosen = {*signatures[0], *running_constructors(instance)[-1]} & settings.keys()
    defaults = {
        name: plain(parameter.default)
        for parameters in reversed(signatures)
        for name, parameter in parameters.items()
        if name in chosen and parameter.default is not parameter.empty
    }
    return {name: default for name, default in defaults.items() if settings.get(name, default) != default}


def constructor_settings(instance: object) -> dict[str, Any]:
    """The arguments of the constructors that are running for an object, from that of its class to the caller's.

    What a class passes on to its base under the same name counts as the class was given it.
    """
    settings: dict[str, Any] = {}
    for level in reversed(running_constructors(instance)):  # what the user has said comes first, and counts
        settings = {**settings, **{name: value for name, value in level.items() if name not in settings}}
    return {name: plain(value) for name, value in settings.items()}


# What an attribute may be that a constructor has made of its arguments; sets and dictionaries fill up later.
OF_SETTINGS = (bool, int, float, str, list, tuple, range, np.ndarray, torch.Tensor)


# The classes of the objects that `plain` has described, by name.
_described: dict[str, type] = {}


def plain(value: Any) -> Any:
    """A value, or words that differ if it does: from its ``repr``, else from what its constructor was given."""
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    if isinstance(value, (np.ndarray, torch.Tensor)):
        numbers = np.ascontiguousarray(torch.as_tensor(value).detach().cpu().numpy())
        return f"numbers {list(numbers.shape)} {hashlib.blake2b(numbers.tobytes(), digest_size=4).hexdigest()}"
    if isinstance(value, Mapping):
        return {str(key): plain(inner) for key, inner in value.items()}
    if isinstance(value, (list, tuple, set, range)):
        return [plain(inner) for inner in value]
    if isinstance(value, partial):
        return f"{plain(value.func)}({plain(value.args)}, {plain(value.keywords)})"
    if inspect.isfunction(value):
        return f"{value.__qualname__}{numbers_in(value) or ''}"
    if inspect.isroutine(value) or inspect.isclass(value):
        return value.__qualname__
    _described[type(value).__name__] = type(value)
    if vars(type(value)).get("__repr__") or not repr(value).startswith("<"):
        return repr(value)
    kind: Any = type(value)
    parameters = parameters_of(kind)
    places = [(name, place) for name in parameters for place in (f"_{name}", name)]
    found = {name: getattr(value, place) for name, place in places if hasattr(value, place)}
    if found.keys() < parameters.keys():  # some are kept under other names
        attributes = getattr(value, "__dict__", {})
        found |= {name: kept for name, kept in attributes.items() if isinstance(kept, OF_SETTINGS)}
    return f"{type(value).__name__}({', '.join(f'{name}={plain(kept)}' for name, kept in found.items())})"


@lru_cache(maxsize=256)  # the signature of a builtin constructor is parsed from text, which takes milliseconds
def parameters_of(kind: Any) -> Mapping[str, inspect.Parameter]:
    return inspect.signature(kind).parameters


def numbers_in(function: Any) -> list[Any]:
    """The constants of a function, and what it has from around it: one lambda is called like the next."""
    loaded = [step.argval for step in dis.get_instructions(function) if step.opname in NUMBERS]
    loaded = [number for value in loaded for number in bounds_in(value)]
    around = inspect.getclosurevars(function).nonlocals.values()
    return [value for value in (*loaded, *around) if isinstance(value, (int, float))]


def bounds_in(constant: Any) -> list[Any]:
    """A constant, or the bounds of its slices: ``x[:, 1:3]`` is compiled to one tuple."""
    if isinstance(constant, tuple) and any(isinstance(part, slice) for part in constant):
        return [bound for part in constant for bound in bounds_in(part)]
    return [constant.start, constant.stop, constant.step] if isinstance(constant, slice) else [constant]


def data_settings(work: LocalWork, rounds_per_epoch: int, shards: Sequence[np.ndarray], order: str) -> dict[str, Any]:
    """What the training loader and its limit decide: a round that is begun with one cannot be ended with another."""
    digest = hashlib.blake2b(digest_size=4)
    for shard in shards:
        digest.update(np.asarray(shard, dtype=np.int64).tobytes() + b"|")
    return {
        "batch_size": work.client_batch_size,
        "accumulate_grad_batches": work.accumulate,
        "shuffle": work.shuffle,
        "sampler": order,
        "drop_last": work.drop_last,
        "rounds an epoch": rounds_per_epoch,
        "limit_train_batches": work.most,
        "samples a client": f"{sum(map(len, shards))} in all, partition {digest.hexdigest()}",
    }


def is_default(kind: str, name: str, text: str) -> bool:
    """Whether ``text`` may describe the default of an argument of a class; True if the default is unknown."""
    try:
        default = parameters_of(_described[kind])[name].default
    except (KeyError, ValueError):
        return True
    return default is None or text in (repr(default), str(plain(default)))  # constructors replace None by a value


def require_equal(theirs: Mapping[str, Any], mine: Mapping[str, Any], checkpoint: str) -> None:
    """Refuse to go on with other settings than those of the run that was saved.

    Settings that ``theirs`` lacks are not compared.

    Raises:
        ValueError: naming the first setting that differs, both values and the way out.
    """
    from lightning_fed.federation.checkpoints.descriptions import matches

    for name, value in mine.items():
        if name in theirs and not matches(theirs[name], value, is_default):
            raise ValueError(
                f"the checkpoint {checkpoint!r} has {name}={theirs[name]!r}, but this run has {value!r}: resume with "
                "the settings of the run that saved it, or load only its weights with `load_from_checkpoint`."
            )
