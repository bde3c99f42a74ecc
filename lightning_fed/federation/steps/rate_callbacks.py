"""Makes the numbers of a callback per client if it sets the learning rate or updates a teacher.

Its schedule is then one client's. A callback that only observes keeps counting over all clients.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor

from lightning_fed._lightning import Callback, rank_zero_warn
from lightning_fed.federation.clients.callback_numbers import PREFIX, default_of, numbers_in, stores_in
from lightning_fed.federation.clients.object_graph import place_in
from lightning_fed.federation.clients.places import Place
from lightning_fed.federation.clients.united_values import is_number
from lightning_fed.federation.clients.values import ABSENT, copied, equal
from lightning_fed.federation.steps.callback_state import fingerprints, teacher_weights
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.module_state.checksums import mark

TEACHER_STEPS = 32  # a teacher must be updated within so many steps of a fit, and the rate in the first one


class RateCallback:
    """Runs the hooks of one callback, and notes what they do.

    Args:
        name: from :func:`~lightning_fed.federation.clients.callback_numbers.named_callbacks`.
        callback: the user's.
        local: of the fit.
        counter: an attribute to warn about if the callback stays common to all clients.

    Attributes:
        is_per_client: it has set the rate or updated a teacher in time, now or before a checkpoint.
    """

    def __init__(self, name: str, callback: Callback, local: LocalStep, counter: str | None) -> None:
        self._name, self._callback, self._local, self._own = name, callback, local, local.bank.own
        self.is_per_client = any(known.startswith(f"{name}.") for known in self._own.places)
        self._is_decided = self._has_turn = self._has_warned = False
        self._counter, self._steps = counter, 0
        self._first_rates: dict[int, tuple[float, ...]] = {}  # that it has left in each client's first turn
        # What turns have changed before the decision: the place, its earlier value, and what each client would have.
        self._changed: dict[str, tuple[Place, Any, dict[int, Any]]] = {}

    def run(self, hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call one of its hooks."""
        part = self._local.part
        self._has_turn |= part is not None
        teacher = self._watched_teacher() if part is not None else []
        teacher_before = fingerprints(teacher)
        records = part is not None and (self.is_per_client or not self._is_decided or bool(teacher))
        stores = [(each, len(each.store), copied(numbers_in(each))) for each in self._stores()] if records else []
        watches = not self.is_handled() and (not self._is_decided or bool(self._changed))
        rates = self._renew_rates() if watches else []
        result = hook(*args, **kwargs)
        for pattern, length, before in stores:
            is_log = isinstance(pattern.owner, list) and len(pattern.store) != length
            if part is not None and not is_log:
                self._record(pattern, before, part.client)
        if any(group["lr"] is not rate or version != version_of(rate) for group, rate, version in rates):
            self.is_per_client = not self._is_decided
            if self._is_decided:
                self._warn(next(iter(self._changed)).removeprefix(f"{self._name}."))
        self.is_per_client |= fingerprints(teacher) != teacher_before
        while self.is_per_client and self._changed:
            self._own.add_place(*self._changed.popitem()[1])
        if part is not None and self.is_per_client and not self._is_decided:
            self._first_rates[part.client] = tuple(g["lr"] for g in self._groups() if type(g["lr"]) is float)
        return result

    def is_handled(self) -> bool:
        return self.is_per_client or self._has_warned

    def _watched_teacher(self) -> list[Tensor]:
        """None once several clients have counted together, since that may have moved the first update."""
        if self._steps >= TEACHER_STEPS or self.is_handled():
            return []
        counted = {client for *_, of_clients in self._changed.values() for client in of_clients}
        return teacher_weights(self._local.bank) if counted <= {self._local.bank.bound} else []

    def decide(self) -> None:
        """A joint step is over: a callback that has not set the rate in its turns stays common to all clients."""
        self._steps += self._has_turn
        if self._has_turn and not self._is_decided:
            self._is_decided = True
            if self._counter is not None and not self.is_per_client:
                self._warn(self._counter)
            elif len({*self._first_rates.values()}) > 1 and not self._own.places:
                rank_zero_warn(
                    f"{self._name.removeprefix(PREFIX)} has set different learning rates for the clients' first steps. "
                    "If it counts in a closure, a global, a growing list or another callback, the count covers all "
                    "clients of a process. Keep it in a number of this callback or of the module, which is per client."
                )

    def _stores(self) -> list[Place]:
        """Not the objects of the module, the optimizers and the Trainer's schedulers, which have their own rules."""
        schedulers = [config.scheduler for config in self._local.module.trainer.strategy.lr_scheduler_configs]
        skipped = {*map(id, (*self._groups(), *schedulers)), *self._own.detector.common}
        return [*stores_in(self._name, self._callback, skipped)]

    def _groups(self) -> list[dict[str, Any]]:
        optimizers = self._local.module.trainer.strategy.optimizers
        return [group for optimizer in optimizers for group in optimizer.param_groups if "lr" in group]

    def _renew_rates(self) -> list[tuple[dict[str, Any], Any, tuple[int, ...]]]:
        """Replace each rate by an equal new object, so that assigning the same value shows too."""
        groups = self._groups()
        for group in groups:
            if type(group["lr"]) is float:
                group["lr"] = group["lr"] * 1.0
        return [(group, group["lr"], version_of(group["lr"])) for group in groups]

    def _record(self, pattern: Place, before: dict[str, Any], client: int) -> None:
        for key, now in numbers_in(pattern).items():
            place = place_in(pattern, key)
            if place.name in self._own.places or equal(old := before.get(key, default_of(place)), now):
                continue
            _, begin, of_clients = self._changed.setdefault(place.name, (place, old, {}))
            own = of_clients.get(client, begin)
            # If other clients have counted in it already, only the difference is this client's.
            is_mixed = is_number(old) and is_number(now) and not equal(own, old)
            of_clients[client] = (0 if own is ABSENT or own is None else own) + (now - old) if is_mixed else copied(now)

    def _warn(self, counter: str) -> None:
        self._has_warned = True
        if self._local.federation.num_clients > self._local.federation.layout.num_hosts:
            rank_zero_warn(
                f"{self._name.removeprefix(PREFIX)}.{counter} counts over all clients of a process, which share the "
                "callback. If training depends on it, clients affect each other. Keep it in an attribute of the "
                "module, which is per client, or compute it from trainer.global_step. IsolationCheck tests whether it "
                "matters."
            )


def version_of(rate: Any) -> tuple[int, ...]:
    return mark(rate) if isinstance(rate, Tensor) else ()
