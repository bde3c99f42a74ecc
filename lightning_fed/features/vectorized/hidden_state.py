"""Notices user code that looks at ``optimizer.state`` between vectorized steps, when the groups hold all of it."""

from __future__ import annotations

import sys
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any

from torch.optim import Optimizer

from lightning_fed.module_state.shared_values import is_users


def watched(name: str) -> Callable[..., Any]:
    def method(state: Any, *args: Any) -> Any:
        if is_users(sys._getframe(1).f_globals.get("__name__")):
            warnings.warn(
                "A hook uses optimizer.state between vectorized steps, when it is empty and changes reach no client. "
                "Use it in the module's on_train_batch_end, which runs for each client.",
                stacklevel=1,
            )
        return getattr(dict, name)(state, *args)

    return method


class HiddenState(defaultdict[Any, Any]):
    clear, pop, get, items, values = map(watched, ("clear", "pop", "get", "items", "values"))
    __getitem__, __contains__, __len__ = map(watched, ("__getitem__", "__contains__", "__len__"))


def replace_empty_states(optimizers: Iterable[Optimizer], old: type, new: type) -> None:
    for optimizer in optimizers:
        if type(optimizer.state) is old and not optimizer.state:
            optimizer.state = new(dict)
