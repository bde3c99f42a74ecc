"""Runs strategies that override deprecated hooks. Only such a subclass gets the mixins of this module."""

from __future__ import annotations

import inspect
from typing import Any

from torch import Tensor

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.compat.api.deprecation import attach, on_subclass, rename_keyword, warn
from lightning_fed.federation.algorithm import Algorithm
from lightning_fed.federation.strategy import FederatedStrategy

# The name of the state in checkpoints.
STATE = "algorithm_state_hook"
STATE_HOOKS = {"algorithm_state": "shared", "load_algorithm_state": "shared", "client_matrices": "own"}


class HookState:
    """Declared state that saves itself through a strategy's deprecated hooks."""

    def __init__(self, strategy: Any) -> None:
        self.strategy = strategy

    def state(self) -> dict[str, Any]:
        return self.strategy.algorithm_state()

    def load_state(self, state: dict[str, Any] | None) -> None:
        if state is None:
            name = type(self.strategy).__name__
            rank_zero_warn(f"This checkpoint was saved without {name}.algorithm_state(), so that state starts over.")
        else:
            self.strategy.load_algorithm_state(state)

    def client_matrices(self) -> dict[str, Tensor]:
        return self.strategy.client_matrices()


class StateHooks(FederatedStrategy):
    """Saves what ``algorithm_state`` and ``client_matrices`` return."""

    shared = (STATE,)

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        return HookState(self) if name == STATE else super().initial_state(name, zeros)

    def _begin_algorithm(self) -> None:
        super()._begin_algorithm()
        # The hooks may return copies or omit temporary tensors, which would be reported as unsaved state.
        vars(self.federation.state)["check_complete"] = do_nothing


class BankArgument(FederatedStrategy):
    """Accepts ``super().setup_algorithm(bank, exchange)``."""

    def setup_algorithm(self, bank: Any, exchange: Any) -> None:
        super().setup_algorithm(self.federation.rows, exchange)


class CallableSettings(dict[str, Any]):
    """The value of ``fixed_settings`` for code that calls it as a method."""

    def __call__(self) -> dict[str, Any]:
        return dict(self)


class SettingsMethod(FederatedStrategy):
    """Accepts ``super().fixed_settings()``."""

    @property
    def fixed_settings(self) -> dict[str, Any]:
        return CallableSettings(super().fixed_settings)


def add_mixin(cls: Any, mixin: type) -> None:
    """Insert a mixin between a user's class and the strategy that it derives from."""
    if mixin not in cls.__mro__:
        index = next(i for i, base in enumerate(cls.__bases__) if Algorithm in base.__mro__)
        cls.__bases__ = (*cls.__bases__[:index], mixin, *cls.__bases__[index:])


def takes_bank(setup: Any) -> bool:
    """Whether the first argument of a ``setup_algorithm`` is named or annotated as the client bank."""
    first = list(inspect.signature(setup).parameters.values())[1:2]
    return any("bank" in f"{each.name} {each.annotation}".lower() for each in first)


def adapt(cls: Any) -> None:
    """Connect the deprecated hooks of a new subclass."""
    if cls.__module__.startswith("lightning_fed.strategies."):
        return
    for hook, declaration in STATE_HOOKS.items():
        if getattr(cls, hook) is not getattr(Algorithm, hook) and StateHooks not in cls.__mro__:
            warn(f"`{cls.__name__}.{hook}`", f"the class attribute `{declaration}` to declare the state")
            add_mixin(cls, StateHooks)
    if takes_bank(setup := cls.setup_algorithm):
        warn(f"`{cls.__name__}.setup_algorithm(bank, exchange)`", "`setup_algorithm(rows, exchange)` and `self.bank`")
        add_mixin(cls, BankArgument)

        def setup_algorithm(self: Any, rows: Any = None, exchange: Any = None, *, bank: Any = None) -> None:
            setup(self, self.bank, exchange)

        cls.setup_algorithm = setup_algorithm
    if inspect.isfunction(settings := cls.fixed_settings):
        warn(f"The method `{cls.__name__}.fixed_settings`", "a property; constructor arguments are already included")
        add_mixin(cls, SettingsMethod)
        cls.fixed_settings = property(
            lambda self: CallableSettings(super(SettingsMethod, self).fixed_settings | settings(self))
        )


def do_nothing() -> None:
    pass


def empty(self: Algorithm) -> dict[str, Any]:
    return {}


def load_algorithm_state(self: Algorithm, state: dict[str, Any]) -> None:
    pass


def install() -> None:
    """Add the hooks' defaults, which overrides reach through ``super()``, and watch for subclasses."""
    attach(FederatedStrategy, fixed_settings=FederatedStrategy.fixed_settings)  # the method must not hide the property
    attach(Algorithm, algorithm_state=empty, client_matrices=empty, fixed_settings=empty)
    attach(Algorithm, load_algorithm_state=load_algorithm_state)
    rename_keyword(Algorithm, "setup_algorithm", "bank", "rows")
    on_subclass(FederatedStrategy, adapt)
