"""The configuration of each run: that of ``lightning-fed fit``, with a variant's changes."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from importlib import import_module
from itertools import permutations
from pathlib import Path
from typing import Any

import yaml
from jsonargparse import ArgumentError

from lightning_fed._lightning import LightningArgumentParser, Namespace, ProgressBar
from lightning_fed.comparison.record import Record
from lightning_fed.configuration.federated_cli import ReadyToFit, without_secrets
from lightning_fed.configuration.num_clients import share_num_clients
from lightning_fed.configuration.strategy_names import strategy_config

Config = dict[str, Any]
CLASS_KEYS = ("class_path", "init_args", "dict_kwargs")

BASELINES: dict[str, Config] = {
    "centralized": {"trainer": {"strategy": "auto", "devices": 1}},
    "local": {
        "trainer": {
            "strategy": {
                "class_path": "lightning_fed.FedAvgStrategy",
                "init_args": {"own_parameters": "*", "evaluate": "clients"},
            }
        }
    },
}
"""The same module on all data at once, and clients that never communicate (their mean metric counts)."""


class ParsingCLI(ReadyToFit):
    """Reads a configuration, and makes nothing of it."""

    def init_parser(self, **settings: Any) -> LightningArgumentParser:
        return super().init_parser(**settings, exit_on_error=False)

    def _share_num_clients(self, args: Any) -> None:
        """Left to each run, so that the settings still equal those stored with finished runs."""

    def _set_seed(self) -> None:
        pass

    def instantiate_classes(self) -> None:
        pass

    def dump(self) -> Config:
        """The config with all defaults."""
        return yaml.safe_load(self._parser("fit").dump(self.config.fit, skip_none=False))

    def instantiate_parts(self) -> Namespace:
        """Construct all but the Trainer, its loggers and its profiler, which have side effects; changes the config."""
        share_num_clients(self.config.fit, [], is_fit=True)
        self.config.fit.trainer.logger = self.config.fit.trainer.profiler = None
        return self.parser.instantiate_classes(self.config).fit


def read_config(base: Sequence[str], changes: Mapping[str, Any], name: str) -> Config:
    """The result of :func:`parse_config`, with all defaults."""
    return parse_config(base, changes, name).dump()


def as_saved(config: Config, name: str) -> Config:
    """A run's config as ``fit`` saves it, which may replace the file that it was given."""
    cli = parse_config([json.dumps(config)], {}, name)
    share_num_clients(cli.config.fit, [], is_fit=True)
    return without_secrets(cli.dump())


def parse_config(base: Sequence[str], changes: Mapping[str, Any], name: str) -> ParsingCLI:
    """Parse the base configuration with a variant's changes.

    Args:
        base: files of ``lightning-fed fit``; later ones win.
        changes: nested, or with dots: ``{"model.init_args.lr": 0.1}``.
        name: of the variant, for messages.

    Raises:
        ValueError: if ``lightning-fed fit`` would not take it.
    """
    config = nested(changes)
    try:
        if isinstance(trainer := config.get("trainer"), dict) and strategy_config(trainer.get("strategy")):
            short = trainer.pop("strategy")
            has_options = isinstance(ParsingCLI([*base, json.dumps(config)]).config.fit.trainer.strategy, Namespace)
            # A class path keeps the base's options. Without any, finished runs have stored the bare name.
            trainer["strategy"] = {"class_path": short} if has_options else short
        return ParsingCLI([*base, json.dumps(config)])
    except ArgumentError as error:
        raise ValueError(f"{name!r} is not a valid config for `lightning-fed fit`: {error}") from error


def check_names_differ(file: Path) -> None:
    """Reject a file in YAML where a name comes twice side by side: the last would silently replace the others.

    Raises:
        ValueError: naming it and its line.
    """
    nodes = [yaml.compose(file.read_text())]
    while nodes:
        node = nodes.pop()
        if isinstance(node, yaml.SequenceNode):
            nodes += node.value
        elif isinstance(node, yaml.MappingNode):
            names = [name.value for name, _ in node.value]
            for number, (name, value) in enumerate(node.value):
                if name.value in names[:number]:
                    place = f"line {name.start_mark.line + 1} of {file}"
                    raise ValueError(f"{name.value!r} is repeated in {place}: choose another name.")
                nodes.append(value)


def nested(changes: Mapping[str, Any]) -> Config:
    """``{"a.b": 1, "a": {"c": 2}}`` as ``{"a": {"b": 1, "c": 2}}``."""
    result: Config = {}
    for key, value in changes.items():
        first, _, rest = key.partition(".") if isinstance(key, str) else (key, "", "")
        inner = {rest: value} if rest else value
        result = merged(result, {first: nested(inner) if isinstance(inner, Mapping) else inner})
    return result


def merged(one: Config, other: Config) -> Config:
    """Both; of what both have, the other one's. A strategy's name and its options are combined."""
    for name, options in permutations((one.get("strategy"), other.get("strategy"))):
        if isinstance(name, str) and name != "auto" and isinstance(options, dict) and "class_path" not in options:
            other = {**other, "strategy": {"class_path": name, "init_args": options.get("init_args", options)}}
            one = {**one, "strategy": None}
    strategies = [each["strategy"] for each in (one, other) if isinstance(each.get("strategy"), dict)]
    if len(strategies) == 2 and any(each.keys() & CLASS_KEYS for each in strategies):
        one, other = ({**each, "strategy": with_init_args(each["strategy"])} for each in (one, other))
    both = {
        key: merged(one[key], other[key])
        for key in one.keys() & other.keys()
        if isinstance(one[key], dict) and isinstance(other[key], dict)
    }
    return {**one, **other, **both}


def with_init_args(part: Config) -> Config:
    """``{"mu": 1}`` as ``{"init_args": {"mu": 1}}``."""
    options = {key: value for key, value in part.items() if key not in CLASS_KEYS}
    return merged({key: part[key] for key in CLASS_KEYS if key in part}, {"init_args": options}) if options else part


def config_of_run(config: Config, folder: Path, seed: int, budget: Mapping[str, float]) -> Config:
    """A variant's configuration for one run, which writes into a folder of its own."""
    config = json.loads(json.dumps(config))
    trainer = config["trainer"]
    config["seed_everything"] = seed
    for part in (config.get("data"), config.get("model"), trainer["strategy"]):
        if isinstance(part, dict) and "seed" in part.get("init_args", {}):
            part["init_args"]["seed"] = seed
    trainer["default_root_dir"] = str(folder)
    for logger in listed(trainer["logger"]):
        if isinstance(logger, dict) and "save_dir" in logger["init_args"]:
            logger["init_args"]["save_dir"] = str(folder)
    limits = {f"max_{name}": limit for name, limit in budget.items()}
    record = {"class_path": f"{Record.__module__}.{Record.__name__}", "init_args": {"folder": str(folder), **limits}}
    callbacks = [callback for callback in listed(trainer["callbacks"]) if fits(callback, trainer["strategy"])]
    trainer["callbacks"] = [*callbacks, record]
    trainer["enable_progress_bar"] = False
    redirect_outputs(config, folder)
    if trainer["limit_val_batches"] == 0:
        trainer["limit_val_batches"] = None
    # A first estimate for learning-rate schedules; `Record` corrects it, and decides when the run ends.
    trainer["max_epochs"] = int(budget.get("rounds", trainer["max_epochs"] or -1))
    trainer["max_steps"] = int(budget.get("local_steps", trainer["max_steps"]))
    return config


def redirect_outputs(config: Config, folder: Path) -> None:
    """Move the checkpoints, plots and profiles for which the config sets a folder into the run's own."""
    trainer = config.get("trainer", {})
    for part in (*listed(trainer.get("callbacks")), *listed(trainer.get("profiler"))):
        arguments = part.get("init_args") or {}
        is_ours = part["class_path"].startswith("lightning_fed.")
        for key in ("dirpath", "directory") if is_ours else ("dirpath",):
            if arguments.get(key):
                arguments[key] = str(folder / (Path(arguments[key]).name.strip(".") or key))


def listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value] if isinstance(value, dict) else []


def fits(callback: Config, strategy: Config | str) -> bool:
    """Whether a callback of the base has its place in a run: no bar, and without a federation none that draws it."""
    place, _, name = callback["class_path"].rpartition(".")
    kind = getattr(import_module(place), name)
    needs_federation = kind.__module__.startswith("lightning_fed.callbacks.federation")
    return not issubclass(kind, ProgressBar) and not (needs_federation and strategy == "auto")
