"""Tells that a tensor is unchanged without reading it.

Comparing values makes the host wait for a GPU, and for a pretrained base model it takes longer than a training step.

In-place operations increment a tensor's version counter, except through ``tensor.data``, which momentum teachers and
target networks commonly use. So while tensors are tracked, ``Tensor.data`` also counts the accesses to their
storage. A tensor with the same version and the same count has not been written by an ordinary torch operation.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack, suppress
from typing import Any

import torch
from torch import Tensor

from lightning_fed._lightning.patches import Patch
from lightning_fed.federation.clients.seal import checksum
from lightning_fed.federation.clients.values import CONSTANTS, MAPPINGS, inner_of, is_container, mark


class WriteTracker:
    """Tracks GPU tensors, and containers of them, by name. Host tensors are tracked only on request."""

    def __init__(self) -> None:
        self._stamps: dict[str, Any] = {}
        self._checksums: dict[str, Tensor] = {}
        self._accesses: dict[int, int] = {}  # by storage address
        self._patch: ExitStack | None = None

    def track(self, name: str, value: Any, *, on_host: bool = False) -> Tensor | None:
        """Take the present contents of a value as its baseline; returns its checksum, or None if it is not tracked."""
        if not is_trackable(value, on_host):
            self._stamps.pop(name, None)
            return None
        self._stamps[name], self._checksums[name] = self._stamp(value), total_checksum(value)
        if self._patch is None:
            self._patch = ExitStack()
            self._patch.enter_context(counting_data_accesses(self._accesses))
        return self._checksums[name]

    def is_clean(self, name: str, value: Any) -> bool:
        """Whether a value is known to equal its baseline. False means that it has to be compared."""
        return name in self._stamps and is_trackable(value, on_host=True) and self._stamps[name] == self._stamp(value)

    def missed_writes(self, values: Mapping[str, Any]) -> list[str]:
        """Names of values that count as clean but have changed, as by a custom kernel. Synchronizes once."""
        names = [name for name, value in values.items() if self.is_clean(name, value)]
        changed = [total_checksum(values[name]) != self._checksums[name] for name in names]
        flags = torch.stack([flag.to(changed[0].device) for flag in changed]).tolist() if names else []
        return [name for name, flag in zip(names, flags) if flag]

    def close(self) -> None:
        """Forget all baselines and restore ``Tensor.data``."""
        if self._patch is not None:
            self._patch.close()
        self._stamps, self._checksums, self._accesses, self._patch = {}, {}, {}, None

    def _stamp(self, value: Any) -> Any:
        if isinstance(value, Tensor):
            return mark(value), self._accesses.setdefault(value.untyped_storage().data_ptr(), 0)
        if type(value) in CONSTANTS:
            return value
        return [*value] if type(value) in MAPPINGS else [], [*map(self._stamp, inner_of(value))]


def is_trackable(value: Any, on_host: bool) -> bool:
    """Whether a value holds GPU (or host) tensors with version counters, and otherwise only constants."""
    if isinstance(value, Tensor):
        return is_plain(value) and (on_host or value.is_cuda) and not value.is_inference()
    variable = [inner for inner in inner_of(value) if type(inner) not in CONSTANTS] if is_container(value) else []
    return bool(variable) and all(is_trackable(inner, on_host) for inner in variable)


def total_checksum(value: Any) -> Tensor:
    """Checksum over all tensors of a trackable value."""
    if isinstance(value, Tensor):
        return checksum(value)
    parts = [total_checksum(inner) for inner in inner_of(value) if type(inner) not in CONSTANTS]
    return torch.stack([part.to(parts[0].device) for part in parts]).sum()


def summary_of(tensor: Tensor) -> Tensor:
    """A scalar that changes with a tensor's values. Sparse tensors and subclasses have no bits to checksum."""
    return checksum(tensor) if is_plain(tensor) else tensor.detach().double().sum()


def is_plain(tensor: Tensor) -> bool:
    return type(tensor) in (Tensor, torch.nn.Parameter) and tensor.layout == torch.strided


def counting_data_accesses(accesses: dict[int, int]) -> Patch:
    """Count each ``tensor.data`` whose storage address is a key of ``accesses``."""
    original: Any = Tensor.data

    def data(tensor: Tensor) -> Any:
        if is_plain(tensor):
            with suppress(RuntimeError):  # tensors under vmap have no storage
                if (address := tensor.untyped_storage().data_ptr()) in accesses:
                    accesses[address] += 1
        return original.__get__(tensor)

    return Patch(Tensor, "data", property(torch.compiler.disable(data), original.__set__))
