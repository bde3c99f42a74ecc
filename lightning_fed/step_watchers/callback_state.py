"""Notices a callback that changes gradients and keeps statistics of all clients, as adaptive clipping does."""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Callable
from typing import Any

import torch

from lightning_fed._lightning import Callback
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.clients.callback_numbers import PREFIX, numbers_in, stores_in
from lightning_fed.federation.clients.values import copied, equal
from lightning_fed.module_state.checksums import Checksum
from lightning_fed.module_state.tensor_subclasses import local_part

GRADIENT_HOOKS = "on_after_backward", "on_before_optimizer_step"


def watch_gradient_callback(name: str, callback: Callback, used: list[str], local: Any, patches: Patches) -> None:
    """Warn once its hooks have changed both its state and a gradient. It looks at the steps that compare all state."""
    values, state, has_written = local.bank.own, list[str](), False

    def read() -> dict[str, Any]:
        found: dict[str, Any] = {}
        for pattern in stores_in(name, callback, values.detector.common):
            lengths = {key: len(each) for key, each in pattern.store.items() if isinstance(each, (list, deque))}
            found |= {f"{pattern.name}.{key}": each for key, each in (lengths | copied(numbers_in(pattern))).items()}
        return {path: each for path, each in found.items() if path not in values.places and type(each) is not bool}

    def gradients() -> list[torch.Tensor]:
        found = (each.grad for each in local.bank.parameters)
        return [local_part(each) for each in found if each is not None and each.layout == torch.strided]

    def watched(hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        nonlocal has_written
        if local.part is None or not values.compares_all or has_written:
            return hook(*args, **kwargs)
        before, checksum = None if state else read(), Checksum(gradients()) if state else None
        result = hook(*args, **kwargs)
        if before is not None and local.federation.position.previous_step:  # the first step may set it up
            state.extend(path for path, now in read().items() if not equal(before.get(path, now), now))
        if checksum is not None:
            checksum.vectors = gradients()
            has_written = bool(checksum.has_changed())
        if has_written:
            warnings.warn(
                f"A callback changes gradients and updates {state[0].removeprefix(PREFIX)}, which all clients of a "
                "process share. If the change depends on that, as in adaptive clipping, clients affect each other. "
                "Move the hook and its state into the module, where each client has its own.",
                stacklevel=1,
            )
        return result

    for hook in {*used}.intersection(GRADIENT_HOOKS):
        patches.wrap(callback, hook, watched)
