"""Online probes: layers that a callback adds to the module and trains with its own optimizer."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from torch.optim import Optimizer

from lightning_fed._lightning import LightningModule
from lightning_fed.federation.federation import Federation


def probe_tensors(federation: Federation, module: LightningModule) -> set[int]:
    """The ids of the probes' parameters and buffers. With privacy there are none: no noise would protect them."""
    if not federation.has_bank or federation.algorithm.hides_clients:
        return set()
    callbacks: list[Any] = module.trainer.callbacks  # type: ignore[attr-defined]
    found = optimized_by(value for callback in callbacks for value in vars(callback).values())
    if not found:
        return found
    found -= optimized_by(module.trainer.optimizers) | {*map(id, federation.bank.parameters)}
    for part in module.modules():
        if (parameters := {*map(id, part.parameters())}) and parameters <= found:
            found.update(map(id, part.buffers()))
    return found


def optimized_by(values: Iterable[Any]) -> set[int]:
    """The ids of the parameters of the optimizers among some values, or in lists and dictionaries there."""
    found: set[int] = set()
    for value in values:
        for entry in value.values() if type(value) is dict else value if type(value) in (list, tuple) else [value]:
            if not isinstance(entry, Optimizer):
                break
            found.update(id(parameter) for group in entry.param_groups for parameter in group["params"])
    return found
