"""Applies each client's ``lr_scale``."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
from torch.optim import Optimizer

from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.federation import Federation

Rates = list[tuple[dict[str, Any], float]]


class ScaledRates:
    """Scales an optimizer's learning rates during its update only, so schedulers and user code see the common ones."""

    def __init__(self, federation: Federation, optimizer: Optimizer, patches: Patches) -> None:
        self._federation, self._optimizer = federation, optimizer
        self._common: list[tuple[dict[str, Any], Any]] = []
        patches.enter_context(optimizer.register_step_pre_hook(self._before_step))
        patches.enter_context(optimizer.register_step_post_hook(self._restore))
        patches.callback(self._restore)

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        self._scale()
        if kwargs.get("closure") is not None:
            kwargs = {**kwargs, "closure": partial(self._run_unscaled, kwargs["closure"])}
        return args, kwargs

    def _run_unscaled(self, closure: Callable[[], Any]) -> Any:
        self._restore()
        loss = closure()
        self._scale()
        return loss

    def _scale(self) -> None:
        client, scales = self._federation.bank.bound, self._federation.client_options.lr_scales
        if client in scales and not self._common:
            self._common = [(group, group["lr"]) for group in self._optimizer.param_groups]
            for group, rate in self._common:
                group["lr"] = rate * scales[client]

    def _restore(self, *_: Any) -> None:
        for group, rate in self._common:
            group["lr"] = rate
        self._common = []


def scale_rates(federation: Federation, optimizers: list[Optimizer], patches: Patches) -> None:
    """Apply the factors until the patches are undone; raise a ValueError for an optimizer that cannot."""
    for optimizer in optimizers if federation.client_options.changes_rates else ():
        hooks = getattr(optimizer, "_optimizer_step_pre_hooks", None)
        if hooks is None or any(group.get("lr") is None for group in optimizer.param_groups):
            raise ValueError(
                f"per_client sets lr_scale, but {type(optimizer).__name__} lacks a learning rate or step hooks. Use "
                "an optimizer of torch.optim."
            )
        if not any(isinstance(getattr(hook, "__self__", None), ScaledRates) for hook in hooks.values()):
            ScaledRates(federation, optimizer, patches)


def rates_of(bank: ClientBank) -> Rates:
    """Each parameter group whose learning rate is a number, with that rate."""
    groups = (group for optimizer in bank.training.optimizers for group in optimizer.param_groups)
    return [(group, float(group["lr"])) for group in groups if isinstance(group.get("lr"), (int, float, np.floating))]
