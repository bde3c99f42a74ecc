"""Validates a variant before any run starts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from lightning_fed._lightning import isolate_rng, rank_zero_warn
from lightning_fed.comparison.budget import spendable
from lightning_fed.comparison.configs import BASELINES, Config, listed, parse_config
from lightning_fed.configuration.parser_errors import original
from lightning_fed.federation.strategy import FederatedStrategy

# Common callbacks that never end a fit.
PASSIVE_CALLBACKS = ("ModelCheckpoint", "LearningRateMonitor", "ProgressBar", "ModelSummary")


@dataclass(frozen=True)
class Variant:
    """A variant at one grid point: its full config, and its strategy if that is federated."""

    config: Config
    strategy: FederatedStrategy | None


def read_variant(name: str, base: Sequence[str], changes: Mapping[str, Any], budget: Mapping[str, float]) -> Variant:
    """Parse a variant, and construct its model, data module, strategy and callbacks to check their arguments.

    Raises:
        ValueError: if one of them is invalid, or the run could not spend the budget or would never end.
    """
    cli = parse_config(base, changes, name)
    config = cli.dump()
    try:
        with isolate_rng(include_cuda=False):
            strategy = cli.instantiate_parts().trainer.strategy
        if not isinstance(strategy, FederatedStrategy):
            strategy = None
        elif clients := cli.config.fit.trainer.strategy.get("init_args.num_clients"):
            strategy.participation.validate(clients)
    except (ValueError, TypeError, OSError) as error:
        reason = " ".join(str(original(error)).split())
        raise ValueError(f"{name!r} is not a valid config for `lightning-fed fit`: {reason}") from error
    check_end(name, config, strategy, budget)
    return Variant(config, strategy)


def warn_of_mixed_evaluation(variants: Mapping[str, Sequence[Variant]]) -> None:
    """Warn if only some variants are evaluated on the clients' own data."""
    own = {name for name, (first, *_) in variants.items() if first.strategy and first.strategy.evaluate == "personal"}
    if own and (others := [name for name in variants if name not in own]):
        rank_zero_warn(
            f"{sorted(own)} are evaluated on each client's own data, but {others} on the common validation data, so "
            "their values may not be comparable. Set trainer.strategy.init_args.evaluate: personal for all of them."
        )


def warn_of_checkpoint(variants: Mapping[str, Sequence[Variant]]) -> None:
    """Warn if runs continue a checkpoint, as they do with the ``config.yaml`` of a resumed run."""
    if names := [name for name, (first, *_) in variants.items() if first.config.get("ckpt_path") not in (None, "last")]:
        rank_zero_warn(
            f"All runs of {names} resume ckpt_path={variants[names[0]][0].config['ckpt_path']!r}, whose weights and "
            "hyperparameters replace those of the seeds, the variants and the grid. To train anew, set ckpt_path: null."
        )


def check_end(name: str, config: Config, strategy: FederatedStrategy | None, budget: Mapping[str, float]) -> None:
    """Raise a ValueError unless the budget ends the run, or for a baseline or without a budget, the config."""
    limits, trainer = spendable(budget, strategy), config["trainer"]
    if name not in BASELINES:
        if strategy is not None and "virtual_seconds" in budget.keys() - limits.keys():
            raise ValueError(
                f"{name!r} cannot spend a budget of virtual_seconds, because its strategy has no clock. Set "
                "trainer.strategy.init_args.clock, or use another budget."
            )
        if budget and not limits:
            raise ValueError(
                f"{name!r} cannot spend budget={dict(budget)}, because it does not communicate. Add a budget of rounds "
                "or local_steps."
            )
    if not (limits or (trainer["max_epochs"] or -1) > 0 or trainer["max_steps"] > 0 or may_stop_early(config)):
        raise ValueError(f"{name!r} would never end: set a budget of rounds or local_steps, or trainer.max_epochs.")


def may_stop_early(config: Config) -> bool:
    """Whether a time limit or a callback, such as ``EarlyStopping``, may end the fit."""
    paths = [callback["class_path"] for callback in listed(config["trainer"].get("callbacks"))]
    others = [path for path in paths if not path.startswith("lightning_fed.") and not path.endswith(PASSIVE_CALLBACKS)]
    return bool(others or config["trainer"].get("max_time"))
