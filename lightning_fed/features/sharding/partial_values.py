"""Warns where sharding gives a partial or missing value, or drops a write, without an error of its own."""

from __future__ import annotations

import warnings
from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import partialmethod
from typing import Any

from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from lightning_fed._lightning.patches import Patches
from lightning_fed.features.sharding.checks import OR_WHOLE

READS = "item", "__float__", "__int__", "__bool__"
SLICES = "__getitem__", "narrow", "select"
WRITES = "zero_", "fill_", "copy_", "mul_", "add_", "sub_", "clamp_"
IS_COPY = "_is_gathered_slice"


def watch_partial_values(patches: Patches) -> None:
    """Gathering the whole value instead would hang code that runs on one rank."""
    for names, watch in ((READS, read), (SLICES, take_slice), (WRITES, write), (["__setitem__"], write_entries)):
        for name in names:
            patches.set(DTensor, name, partialmethod(watch, getattr(DTensor, name)))
    data: Any = DTensor.data
    patches.set(DTensor, "data", property(data.__get__, lambda tensor, new: assign(tensor, data.__set__, new)))


def read(tensor: DTensor, method: Callable[..., Any]) -> Any:
    if any(placement.is_partial() for placement in tensor.placements):
        warnings.warn(
            "A norm, sum or other reduction of a sharded tensor was read as a number, which covers only this rank's "
            f"shard. Call .full_tensor() before .item() on all ranks, {OR_WHOLE}.",
            stacklevel=1,
        )
    return method(tensor)


def take_slice(tensor: DTensor, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    part = method(tensor, *args, **kwargs)
    if isinstance(part, DTensor) and is_divided(tensor) and not is_divided(part):
        vars(part)[IS_COPY] = True
    return part


def write(tensor: DTensor, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    if IS_COPY in vars(tensor):
        warn_of_lost_write("A write into some rows of a sharded tensor")
    return method(tensor, *args, **kwargs)


def write_entries(tensor: DTensor, method: Callable[..., Any], index: Any, value: Any) -> None:
    rows = index[0] if isinstance(index, tuple) and index else index
    if is_divided(tensor) and isinstance(rows, (int, slice)) and rows != slice(None):
        warn_of_lost_write("A write into some rows of a sharded tensor")
    write(tensor, method, index, value)


def assign(tensor: DTensor, set_data: Callable[..., None], new: Tensor) -> None:
    if isinstance(new, DTensor) and new._local_tensor.data_ptr() != tensor._local_tensor.data_ptr():
        warn_of_lost_write("An assignment to .data of a sharded tensor")
    set_data(tensor, new)


def is_divided(tensor: DTensor) -> bool:
    return any(placement.is_shard() for placement in tensor.placements)


def warn_of_lost_write(what: str) -> None:
    warnings.warn(f"{what} has no effect. Change all of it in place, as with mul_ or copy_, {OR_WHOLE}.", stacklevel=1)


class StateInStep(defaultdict[Any, Any]):
    """An optimizer's ``state`` while the module holds gathered parameters, which are none of its keys."""

    def __contains__(self, key: object) -> bool:
        if isinstance(key, Tensor) and key.requires_grad and not isinstance(key, DTensor):
            warnings.warn(
                "A step looks up a gathered parameter in optimizer.state, which has only sharded ones, and finds "
                f"nothing. Read the state in on_train_batch_start and call .full_tensor() on it, {OR_WHOLE}.",
                stacklevel=1,
            )
        return super().__contains__(key)

    def __getitem__(self, key: Any) -> Any:
        self.__contains__(key)
        return super().__getitem__(key)

    def get(self, key: Any, default: Any = None) -> Any:
        return self[key] if key in self else default


def is_wrapper(optimizer: Optimizer) -> bool:
    return any(isinstance(value, Optimizer) for value in vars(optimizer).values())


def watching_states(optimizers: Iterable[Optimizer], step: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Run a step, which may also change or replace a ``state``. One that a wrapper shares is not watched."""
    owners = [each for each in optimizers if type(vars(each).get("state")) is defaultdict and not is_wrapper(each)]
    views = [(each, each.state, StateInStep(dict, each.state)) for each in owners]
    for optimizer, _, view in views:
        optimizer.state = view
    try:
        return step(*args, **kwargs)
    finally:
        for optimizer, state, view in views:
            if optimizer.state is view:
                optimizer.state = state
                state.clear()
                state.update(view)
