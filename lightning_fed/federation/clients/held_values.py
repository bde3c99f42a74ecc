"""A shallow search of a module's plain attributes, which also works before it has clients."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch import nn
from torchmetrics import Metric

from lightning_fed.federation.clients.values import SHORT, is_container
from lightning_fed.module_state.objects import Keys, Named, is_ours, is_plain_object, parts_in
from lightning_fed.module_state.shared_values import is_users
from lightning_fed.module_state.snapshot import INTERNAL


def held_parts(module: nn.Module) -> Iterator[Named[Keys]]:
    """What the plain attributes of the module and of the user's layers hold, each after the keys that lead to it."""
    held = {
        f"{path}.{key}".lstrip("."): value
        for path, layer in module.named_modules()
        if layer is module or (is_users(type(layer).__module__) and not isinstance(layer, Metric))
        for key, value in vars(layer).items()
        if key not in INTERNAL
    }
    return parts_in(held, lambda part: part is held or is_searched(part), 4)


def is_searched(part: Any) -> bool:
    return len(part) <= SHORT if is_container(part) else is_plain_object(part) and not is_ours(type(part))
