"""Warns about state that steps change and clients cannot own: globals, closures, class attributes and iterators."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from contextlib import suppress
from math import inf
from typing import Any

from torch import nn

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.module_state.objects import is_ours
from lightning_fed.module_state.shared_values import ATTACHED, TORCH_HOOKS, Name, outside_values

STEPS, CHANGES = 3, 2  # the first step may only create a value, and a cache changes once
SECOND_START = 8  # of the steps that are compared; each later start is twice as late, since a warm-up may end


class SharedWrites:
    """Compares such values before and after the clients' turns of some joint steps."""

    def __init__(self, module: nn.Module, num_clients: int, own: Container[int]) -> None:
        self._module, self._own, self._step = module, own, 0
        self._start = 0 if num_clients > 1 else inf
        self._before: dict[Name, Any] | None = None
        self._changes: Counter[Name] = Counter()
        self._hooked: dict[int, str] = {}  # before the first joint step
        self._weights: dict[str, nn.Parameter] = {}  # before a compared one

    def begin_step(self) -> None:
        if self._before is None:
            self._before = self._values() if self._step >= self._start else {}
            self._weights = dict(self._module.named_parameters()) if self._step >= self._start else {}
            self._hooked = hooked_layers(self._module) if self._step == self._start == 0 else {}

    def end_step(self) -> None:
        if self._before is None:
            return
        before, self._before, self._step = self._before, None, self._step + 1
        if self._step <= self._start:
            return
        now = {name: value for name, value in self._values().items() if name in before or name[0] == ATTACHED}
        for name in (name for name, value in now.items() if before.get(name) != value):
            is_iterator = isinstance(before.get(name), list)  # a short cycle shows progress only in its first pass
            self._changes[name] += CHANGES if is_iterator else 1
        self._warn_of_new_weights()
        if self._step == 1:
            self._warn_of_guards(before, now)
        if names := [" ".join(name) for name, count in self._changes.items() if count >= CHANGES]:
            self._start = inf
            rank_zero_warn(
                f"Training steps change {', '.join(names[:3])}, which the clients of a process share. If training "
                "reads such a value, clients affect each other. Keep it in an attribute of the module, which is per "
                "client unless it is a callback or an OmegaConf config; instead of an iterator, keep a position, and "
                "instead of a distribution its tensors. IsolationCheck tests whether it matters."
            )
        elif self._step == self._start + STEPS:
            self._start, self._changes = max(2 * self._start, SECOND_START), Counter()

    def _warn_of_new_weights(self) -> None:
        """A frozen parameter that a step creates is shared, unlike a buffer."""
        earlier, self._weights = self._weights, {}
        known = {*earlier.values()}
        for name, weight in self._module.named_parameters():
            if not (weight.requires_grad or name in earlier or weight in known):
                from lightning_fed.federation.clients.shared_creations import is_computed, warn_of_computed

                if is_computed(weight):
                    warn_of_computed(name)

    def _warn_of_guards(self, before: dict[Name, Any], now: dict[Name, Any]) -> None:
        """The first joint step is over."""
        removed = sorted(self._hooked.keys() - hooked_layers(self._module).keys())
        guards = [f"removed a hook of {self._hooked[key]!r}" for key in removed]
        flags = (
            name for name, value in now.items() if value in ("False", "True") and value != before.get(name, "False")
        )
        if guards := guards + [f"set {kind} {path}" for kind, path in flags if not path.startswith("trainer.")]:
            rank_zero_warn(
                f"The first step has {guards[0]}, which the clients of a process share. If that makes code run once, "
                "as to initialize weights from data, it has run for the first client only. Run that minibatch before "
                "the fit, or guard the code with a bool of the module."
            )

    def _values(self) -> dict[Name, Any]:
        with suppress(Exception):  # any object may be reached, such as a proxy that raises when it is inspected
            return outside_values(self._module, self._own)
        return {}


def hooked_layers(module: nn.Module) -> dict[int, str]:
    """By the id of each of the user's hooks, the name of its layer."""
    stores = ((name, getattr(layer, kind)) for name, layer in module.named_modules() for kind in TORCH_HOOKS)
    return {key: name or type(module).__name__ for name, at in stores for key, hook in at.items() if not is_ours(hook)}
