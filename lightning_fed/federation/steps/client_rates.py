"""Reads the optimizers' learning rates, and installs clients' ``lr_scale``."""

from __future__ import annotations

from typing import Any

import numpy as np
from torch.optim import Optimizer

from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.federation import Federation

Rates = list[tuple[dict[str, Any], float]]


def scale_rates(federation: Federation, optimizers: list[Optimizer], patches: Patches) -> None:
    """Apply the factors until the patches are undone; raise a ValueError for an optimizer that cannot."""
    for optimizer in optimizers if federation.client_options.changes_rates else ():
        from lightning_fed.federation.steps.scaled_rates import ScaledRates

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


def common_rates(bank: ClientBank) -> set[tuple[int, float]]:
    """Those that a rank's clients share, each with the number of its group."""
    own = bank.training.entries.groups_with_own("lr")
    return {(number, rate) for number, (group, rate) in enumerate(rates_of(bank)) if id(group) not in own}
