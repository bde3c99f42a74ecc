"""Online probes: layers that a callback adds to the module and trains with its own optimizer."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch.nn.modules.batchnorm import _BatchNorm
from torch.optim import Optimizer

from lightning_fed._lightning import LightningModule, rank_zero_info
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


def protect_batch_norm(federation: Federation, module: LightningModule) -> ExitStack:
    """Keep the probes' batch hooks from updating the encoder's BatchNorm statistics, until the result is closed.

    They would update one client's statistics with another client's minibatch.
    """
    undo, probes = ExitStack(), probe_tensors(federation, module)
    layers = [part for part in module.modules() if isinstance(part, _BatchNorm) and id(part.running_mean) not in probes]
    for callback in module.trainer.callbacks if probes and layers else ():  # type: ignore[attr-defined]
        attributes = vars(callback)
        if probes & optimized_by(attributes.values()):
            rank_zero_info(f"The batch hooks of {type(callback).__name__} do not update clients' BatchNorm statistics.")
            for hook in {"on_train_batch_start", "on_train_batch_end"} - attributes.keys():
                attributes[hook] = partial(call_without_statistics, layers, getattr(callback, hook))
                undo.callback(delattr, callback, hook)
    return undo


def call_without_statistics(layers: list[_BatchNorm], hook: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    """Call a hook while the layers normalize as usual but keep their running statistics."""
    with ExitStack() as undo:
        for layer in layers:
            undo.callback(setattr, layer, "track_running_stats", layer.track_running_stats)
            layer.track_running_stats = False
        hook(*args, **kwargs)


def optimized_by(values: Iterable[Any]) -> set[int]:
    """The ids of the parameters of the optimizers among some values, or in lists and dictionaries there."""
    found: set[int] = set()
    for value in values:
        for entry in value.values() if type(value) is dict else value if type(value) in (list, tuple) else [value]:
            if not isinstance(entry, Optimizer):
                break
            found.update(id(parameter) for group in entry.param_groups for parameter in group["params"])
    return found
