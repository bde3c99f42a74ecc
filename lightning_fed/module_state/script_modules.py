"""Lets the parameters, buffers and submodules of a TorchScript module be read like those of any other."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

from torch import nn


class ScriptEntries(Mapping[str, Any]):
    """What TorchScript's wrappers lack of a dictionary."""

    def __iter__(self) -> Iterator[str]:
        return (key for key, _ in self.items())

    def clear(self) -> None:
        """Do nothing: the keys are fixed, and the caller assigns them all."""


@cache
def mapping_class(wrapper: type) -> type:
    return type(wrapper.__name__, (wrapper, ScriptEntries), {"keys": Mapping.keys})


def stores_of(module: nn.Module) -> tuple[Any, Any, Any]:
    """The ``_parameters``, ``_buffers`` and ``_modules`` of a module, as mappings."""
    stores: tuple[Any, Any, Any] = module._parameters, module._buffers, module._modules
    for store in () if type(stores[0]) is dict else stores:
        if not isinstance(store, Mapping):
            store.__class__ = mapping_class(type(store))  # type: ignore[arg-type]
    return stores
