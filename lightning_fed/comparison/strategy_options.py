"""Warns if a variant that names a strategy gets other options than its name and the base suggest."""

from __future__ import annotations

import inspect
import pkgutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.comparison.configs import BASELINES, Config, nested, read_config
from lightning_fed.comparison.grids import settings_in
from lightning_fed.comparison.variants import Variant
from lightning_fed.configuration.strategy_names import strategy_config

# Options that turn FedAvg into a method with another name.
METHOD_OPTIONS = ("mu", "server_optimizer")


def warn_of_strategy_options(
    files: Sequence[str], changes: Mapping[str, Config], variants: Mapping[str, Sequence[Variant]], grid: Config
) -> None:
    """Check each variant; ``changes`` are those at its first grid point, and ``grid`` is the common one."""
    base = None
    for name, (variant, *_) in variants.items():
        given = (nested(changes[name]).get("trainer") or {}).get("strategy")
        chosen = given.get("class_path") if isinstance(given, dict) else given
        if name in BASELINES or chosen is None or variant.strategy is None:
            continue
        with suppress(ValueError):  # the variants may complete the base
            base = base or read_config(files, {}, "base")["trainer"]["strategy"]
        strategy, preset = variant.config["trainer"]["strategy"], strategy_config(chosen)
        if not (isinstance(base, dict) and isinstance(strategy, dict)):
            continue
        own = {*_options_in(changes[name]), *(preset["init_args"] if preset else ())}
        options = {key: value for key, value in strategy.get("init_args", {}).items() if key not in own}
        problems = [*_differences(base, options, strategy["class_path"], is_short_name=preset is not None)]
        if untuned := sorted(options.keys() & _options_in(grid)):
            problems.append(f"is not tuned over {untuned} of the common grid. Add them to its own grid.")
        for problem in problems:
            rank_zero_warn(f"{name!r} names the strategy {chosen}, and {problem}")


def _differences(base: Config, options: Config, class_path: str, *, is_short_name: bool) -> Iterator[str]:
    """The problems with ``options``, which are those that the variant does not set itself."""
    old, new = _defaults(base["class_path"]), _defaults(class_path)
    kept, lost = [], []
    for key, value in base.get("init_args", {}).items():
        if key not in options or key == "num_clients":  # which the data supply
            continue
        is_default = value == old.get(key)
        is_method = is_short_name and class_path.endswith(".FedAvgStrategy") and key in METHOD_OPTIONS
        if options[key] == value != new.get(key) and (is_default or is_method):
            kept.append(f"{key}={value!r} instead of {new.get(key)!r}")
        elif options[key] != value and not is_default:
            lost.append(key)
    if kept:
        yield f"takes from the base {', '.join(kept)}. Set the values that you want in the variant."
    if lost:
        yield f"drops the base's {lost}. To keep them, set trainer.strategy.class_path instead of trainer.strategy."


def _options_in(changes: Config) -> set[str]:
    return {key for setting in settings_in(changes) if setting[:2] == ("trainer", "strategy") for key in setting[2:3]}


def _defaults(class_path: str) -> Config:
    """Of a class's arguments, including those that it passes on to its bases."""
    signatures = (inspect.signature(kind.__init__) for kind in reversed(pkgutil.resolve_name(class_path).__mro__))
    return {name: each.default for signature in signatures for name, each in signature.parameters.items()}
