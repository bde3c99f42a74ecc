"""Keywords of ``GossipStrategy`` and ``EControlStrategy`` that selected what is now a separate strategy."""

from __future__ import annotations

from functools import cache
from types import ModuleType
from typing import Any, Literal

from lightning_fed import strategies
from lightning_fed._lightning import OptimizerCallable
from lightning_fed.checks import check_choice, given
from lightning_fed.compat.api.deprecation import Keyword, translate_constructor, warn
from lightning_fed.compression import Compressor
from lightning_fed.federation.plan.participation import FullParticipation
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.proximal import ProximalOperator

COMPRESSED = "ChocoStrategy, BEERStrategy or CDProxSGTStrategy"
GOSSIP = {
    "method": Keyword(Literal["average", "choco", "tracking", "beer"], f"DSGTStrategy, {COMPRESSED}"),
    "compressor": Keyword(Compressor, COMPRESSED),
    "gamma": Keyword(float, COMPRESSED),
    "start": Keyword(Literal["zero", "model"], COMPRESSED),
    "proximal": Keyword(ProximalOperator, "DProxSGTStrategy or CDProxSGTStrategy"),
}
ECONTROL = {
    "local_steps": Keyword(int, "FedEControlStrategy"),
    "local_epochs": Keyword(int, "FedEControlStrategy"),
    "optimizer_state": Keyword(Literal["reset", "keep"], "FedEControlStrategy"),
    "server_optimizer": Keyword(OptimizerCallable, "FedEControlStrategy"),
}


def translate_gossip(strategy: FederatedStrategy, old: dict[str, Any], arguments: dict[str, Any]) -> type | None:
    """Turn a ``GossipStrategy`` into the class that its ``method`` names."""
    if not (old := given(**old)):
        return None
    from lightning_fed.strategies.gossip.compressed import CompressedGossipStrategy
    from lightning_fed.strategies.gossip.tracking import TrackingStrategy

    name, keywords = type(strategy).__name__, ", ".join(old)
    if isinstance(strategy, (CompressedGossipStrategy, TrackingStrategy)):
        first = next(iter(old))
        raise TypeError(f"{name} got an unexpected keyword argument {first!r}: use {GOSSIP[first].replacement}.")
    method = old.pop("method", "average")
    check_choice("method", method, "average", "choco", "tracking", "beer")
    for keyword, supported in (("compressor", method != "average"), ("proximal", method == "tracking")):
        if keyword in old and not supported:
            raise ValueError(f"{name} does not support {keyword}={old[keyword]!r}: use {GOSSIP[keyword].replacement}.")
    if method == "average":
        warn(f"Passing {keywords} to {name}", f"{name} without them; plain averaging ignores them")
        return None
    tracking = strategies.CDProxSGTStrategy if "compressor" in old else strategies.DSGTStrategy
    new: type = {"choco": strategies.ChocoStrategy, "beer": strategies.BEERStrategy, "tracking": tracking}[method]
    arguments |= given(proximal=old.get("proximal")) if new is strategies.DSGTStrategy else old
    rounds = arguments.setdefault("rounds_per_epoch", 1)
    rules = "local_rule=..., " if arguments.get("local_rule") else ""
    warn(f"`{name}(method={method!r})`", f"`{new.__name__}({rules}rounds_per_epoch={rounds!r})`")
    strategy.__class__ = rebased(strategy.__class__, strategies.GossipStrategy, new)
    return new


def translate_econtrol(strategy: FederatedStrategy, old: dict[str, Any], arguments: dict[str, Any]) -> type | None:
    """Turn an ``EControlStrategy`` with several local steps into a ``FedEControlStrategy``."""
    steps = old.get("local_steps", 1)
    if steps is None and old.get("local_epochs", 1) is None:  # a plain LightningCLI passes every default
        steps = 1
    old = given(**old)
    if steps == 1:
        implied = {"local_steps": 1, "local_epochs": 1, "optimizer_state": "keep"}
        if "server_optimizer" in old:
            raise ValueError("server_optimizer needs rounds of several local steps: use FedEControlStrategy.")
        if conflicting := {name: value for name, value in old.items() if value != implied[name]}:
            arguments |= conflicting  # the constructor rejects them with the reason
        elif old:
            warn(f"Passing {', '.join(old)} to EControlStrategy", "EControlStrategy without them")
        return None
    arguments |= old
    rounds = arguments.setdefault("rounds_per_epoch", "pass")
    if type(arguments.get("participation")) is FullParticipation:  # the default, which server strategies reject
        del arguments["participation"]
    warn(
        f"`EControlStrategy(local_steps={steps})`",
        f"`FedEControlStrategy(local_steps={steps}, rounds_per_epoch={rounds!r})`",
    )
    strategy.__class__ = rebased(strategy.__class__, strategies.EControlStrategy, strategies.FedEControlStrategy)
    return strategies.FedEControlStrategy


@cache
def rebased(cls: type, old: type, new: type) -> type:
    """``cls`` as if it derived from ``new`` instead of ``old``."""
    if cls is old:
        return new
    base = new
    if not issubclass(new, old):  # `old` stays in the method resolution order, so its overrides must be undone
        restored = {name: getattr(new, name) for name in vars(old) if not name.startswith("_") and hasattr(new, name)}
        base = local_class(new.__name__, (old, new), restored)

    def __reduce_ex__(self: Any, protocol: int) -> tuple[Any, ...]:  # spawned ranks cannot import this class by name
        return (blank_instance, (cls, old, new), self.__getstate__())

    return local_class(cls.__name__, (cls, base), {"__reduce_ex__": __reduce_ex__})


def local_class(name: str, bases: tuple[type, ...], members: dict[str, Any]) -> type:
    """A class that the command line does not offer beside the original of that name."""
    return type(name, bases, {**members, "__module__": __name__, "__qualname__": f"rebased.<locals>.{name}"})


def blank_instance(cls: type, old: type, new: type) -> Any:
    """An uninitialized instance of a rebased class, for unpickling."""
    return object.__new__(rebased(cls, old, new))


def install(module: ModuleType) -> None:
    """Add the deprecated keywords to the strategy of a module that has just been imported."""
    if module.__name__.endswith(".gossip"):
        translate_constructor(module.GossipStrategy, GOSSIP, translate_gossip)
    else:
        translate_constructor(module.EControlStrategy, ECONTROL, translate_econtrol)
