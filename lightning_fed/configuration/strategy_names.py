"""Expands short names of strategies, such as ``fedprox``, to a class and its arguments, so that they take options."""

from __future__ import annotations

import inspect
from difflib import get_close_matches
from functools import partial
from typing import Any

import yaml

import lightning_fed
from lightning_fed._lightning import Strategy, StrategyRegistry
from lightning_fed.configuration.parser_errors import subclasses
from lightning_fed.strategies import PRESETS, SHORT_NAMES

# Methods that have no short name, because their settings depend on the model or the data.
RECIPES = {
    "fedbn": "FedAvgStrategy with the BatchNorm layers in own_parameters, as in configs/fedbn.yaml",
    "dfedavgm": "GossipStrategy with momentum in the module's optimizer, as in configs/dfedavgm.yaml",
    "fedsam": "FedAvgStrategy with the SharpnessAware callback",
    "dp-sgd": "a strategy's sample_privacy, as in configs/privacy/dp-sgd.yaml",
    "dp-fedavg": "FedAvgStrategy with privacy, as in configs/privacy.yaml",
    **dict.fromkeys(("fedopt", "slowmo"), "FedAvgStrategy with a server_optimizer, as in configs/fedadam.yaml"),
    **dict.fromkeys(("fedsgd", "localsgd", "local-sgd"), "FedAvgStrategy with local_steps"),
    **dict.fromkeys(("krum", "fedmedian", "fedtrimmedavg"), "a strategy's robust rule, as in configs/robust.yaml"),
}


def strategy_config(name: object) -> dict[str, Any] | None:
    """The config of ``fedprox``, ``FedProx``, ``FedProxStrategy`` or ``fedprox:10``; None for another name."""
    base, _, count = str(name).rpartition(":")
    if isinstance(name, str) and count.isdecimal() and (config := strategy_config(base)) is not None:
        return {**config, "init_args": {**config["init_args"], "num_clients": int(count)}}
    if not isinstance(name, str) or _short(name) not in SHORT_NAMES:
        return None
    if any(name in (each.__name__, f"lightning_fed.{each.__name__}") for each in subclasses(Strategy)):
        return None
    entry = StrategyRegistry[_short(name)]
    return _as_config(partial(entry["strategy"], **entry["init_params"]))


def stays_a_name(name: object) -> bool:
    """Whether a name without options is left to Lightning, whose checkpoints record the settings differently."""
    return isinstance(name, str) and name.lower() in StrategyRegistry and name.lower() not in PRESETS


def with_expanded_strategy(text: str) -> str:
    """Expand a short name that the text of a config has as its strategy, or as that strategy's ``class_path``."""
    try:
        config = yaml.safe_load(text)
        section, key = (config, "trainer.strategy") if "trainer.strategy" in config else (config["trainer"], "strategy")
        given = section[key] if isinstance(section[key], dict) else {"class_path": section[key]}
        if stays_a_name(section[key]) or (named := strategy_config(given["class_path"])) is None:
            return text
        section[key] = {
            **given,
            **named,
            "init_args": _with_overrides(named["init_args"], given.get("init_args") or {}),
        }
    except (yaml.YAMLError, KeyError, TypeError):  # the parser reports what is wrong
        return text
    return yaml.safe_dump(config, sort_keys=False)


def unknown_strategy(name: str) -> str:
    """The error for an unknown name, with the strategy that was probably meant."""
    if recipe := RECIPES.get(_short(name)):
        return f"--trainer.strategy {name} is not a strategy of its own: use {recipe}."
    classes = [exported for exported in dir(lightning_fed) if exported.endswith("Strategy")]
    nearest = get_close_matches(name, [*SHORT_NAMES, *classes], n=1)
    meant = f": did you mean {nearest[0]}?" if nearest else "."
    return (
        f"--trainer.strategy {name} is unknown{meant} Names include fedavg, fedprox, scaffold and gossip; see "
        "docs/strategies/choosing.md."
    )


def _short(name: str) -> str:
    return name.removeprefix("lightning_fed.").lower().removesuffix("strategy").replace("_", "-")


def _with_overrides(defaults: Any, given: Any) -> Any:
    if not (isinstance(defaults, dict) and isinstance(given, dict)) or "class_path" in given:
        return given
    if "class_path" in defaults and "init_args" not in given:
        given = {"init_args": given}
    return defaults | {name: _with_overrides(defaults.get(name), value) for name, value in given.items()}


def _as_config(value: Any) -> Any:
    if value is None or isinstance(value, (str, int, float)):
        return value
    if isinstance(value, partial):
        kind, arguments = value.func, value.keywords
    else:
        kind = type(value)
        arguments = {name: getattr(value, name) for name in inspect.signature(kind).parameters}
    init_args = {name: _as_config(each) for name, each in arguments.items()}
    return {"class_path": f"{kind.__module__}.{kind.__name__}", "init_args": init_args}
