"""The command line: LightningCLI, with the short names of this package's classes.

``lightning-fed fit --config experiment.yaml --trainer.strategy DFedSAMStrategy --trainer.strategy.rho 0.05``
"""

from __future__ import annotations

import inspect
import pkgutil
import platform
import re
import sys
import warnings
from collections.abc import Iterator, Sequence
from difflib import get_close_matches
from importlib import import_module
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any, NoReturn

import torch

import lightning_fed
from lightning_fed import FederatedStrategy
from lightning_fed._lightning import (
    PACKAGE,
    ArgsType,
    LightningArgumentParser,
    LightningCLI,
    LightningDataModule,
    LightningModule,
    MisconfigurationException,
    ModelCheckpoint,
    Namespace,
    SaveConfigCallback,
    StrategyRegistry,
    Trainer,
    lightning,
    strategies,
)
from lightning_fed._lightning.mismatch import FIX, OTHER
from lightning_fed.compat.api.deprecation import without_deprecated_defaults
from lightning_fed.compat.storage import upgrade_checkpoint
from lightning_fed.configuration.num_clients import share_num_clients
from lightning_fed.configuration.unknown_options import with_suggestion
from lightning_fed.federation.checkpoints.manifest import peek

# Name, module whose `main` takes the rest of the command line, and what `lightning-fed --help` says.
OWN_SUBCOMMANDS = {
    "check": ("lightning_fed.cli.check", "Check that each client trains as if it were alone."),
    "compare": ("lightning_fed.cli.compare", "Compare algorithms or settings over several seeds."),
    "configs": ("lightning_fed.cli.configs", "Write the example configurations into ./configs."),
    "doctor": ("lightning_fed.cli.doctor.command", "Check training, resuming and bandwidth on this hardware."),
    "launch": ("lightning_fed.cli.launch", "Launch fault-tolerant ranks."),
    "merge": ("lightning_fed.cli.merge", "Merge several models into one."),
    "report": ("lightning_fed.cli.report", "Write an HTML report of a run or a comparison."),
    "sample": ("lightning_fed.cli.sample", "Generate images with a trained model."),
}


# Settings whose values are in no file that a run writes.
SECRETS = ("api_key", "password", "token")


class SavesConfig(SaveConfigCallback):
    """Writes ``config.yaml`` without keys and passwords."""

    def __init__(self, parser: LightningArgumentParser, config: Namespace, *args: Any, **kwargs: Any) -> None:
        super().__init__(parser, without_secrets(config), *args, **kwargs)


def without_secrets(setting: Any) -> Any:
    """A copy of settings that says where there was a secret."""
    if isinstance(setting, (Namespace, dict)):
        entries = vars(setting) if isinstance(setting, Namespace) else setting
        public = {
            name: "(not saved)" if name in SECRETS and value else without_secrets(value)
            for name, value in entries.items()
        }
        return Namespace(**public) if isinstance(setting, Namespace) else public
    return [without_secrets(each) for each in setting] if isinstance(setting, list) else setting


class FederatedParser(LightningArgumentParser):
    """Prints errors without the usage text, and with a suggestion for an unknown option."""

    def parse_string(self, *args: Any, **kwargs: Any) -> Namespace:
        """Read a config, with Lightning's own classes taken from the package in use."""

        def translated(value: Any) -> Any:  # of any argument: releases of jsonargparse name the text differently
            pattern = rf"""(class_path["']?:\s*["']?){re.escape(OTHER)}\."""
            return re.sub(pattern, rf"\1{PACKAGE}.", value) if isinstance(value, str) else value

        return super().parse_string(*map(translated, args), **{name: translated(each) for name, each in kwargs.items()})

    def error(self, message: str, ex: Exception | None = None) -> NoReturn:
        if "subclass of" in message and OTHER in sys.modules and FIX not in message:
            message += f"\nDoes the class use {OTHER}? {FIX}"
        super().error(with_suggestion(message), ex)

    def print_usage(self, *args: Any, **kwargs: Any) -> None:
        """Nothing: jsonargparse prints it before each error, and it has 45 lines. ``--help`` has its own."""


class FederatedCLI(LightningCLI):
    """LightningCLI for any LightningModule and LightningDataModule, seeded with 0 unless told otherwise.

    Args:
        args: what follows the program's name; by default that of this process.
        run: whether to run the subcommand that ``args`` begins with. With False, ``args`` has no subcommand, and the
            parsed objects are left in ``model``, ``datamodule`` and ``trainer``.
    """

    def __init__(self, args: ArgsType = None, run: bool = True) -> None:
        super().__init__(
            LightningModule,
            LightningDataModule,
            subclass_mode_model=True,
            subclass_mode_data=True,
            seed_everything_default=0,
            parser_class=FederatedParser,
            parser_kwargs={
                "prog": "lightning-fed",
                "description": lightning_fed.__doc__,
                "version": lightning_fed.__version__,
            },
            save_config_callback=SavesConfig,
            # A run that is repeated in the same place replaces its own config.
            save_config_kwargs={"overwrite": True},
            run=run,
            args=args,
        )

    def init_parser(self, **settings: Any) -> LightningArgumentParser:
        """The saved ``config.yaml`` names the versions that it ran with."""
        versions = [f"{package.__name__}=={package.__version__}" for package in (lightning_fed, lightning, torch)]
        return super().init_parser(**settings, dump_header=[f"python=={platform.python_version()}", *versions])

    def setup_parser(
        self, add_subcommands: bool, main_kwargs: dict[str, Any], subparser_kwargs: dict[str, Any]
    ) -> None:
        """List the subcommands that ``main`` hands on beside those of Lightning."""
        super().setup_parser(add_subcommands, main_kwargs, subparser_kwargs)
        if self.parser._subcommands_action is not None:
            for name, (_, summary) in OWN_SUBCOMMANDS.items():
                self.parser._subcommands_action.add_subcommand(name, FederatedParser(), help=summary)

    def parse_arguments(self, parser: LightningArgumentParser, args: ArgsType) -> None:
        """Parse, with short names for the classes of this package; a strategy may be named without settings."""
        if (sys.argv[1:] if args is None else args) not in (["--help"], ["-h"], ["--version"]):
            # jsonargparse resolves a short class name only among the classes that are already imported.
            for package in ("callbacks", "data", "modules"):
                import_module(f"lightning_fed.{package}")
        with without_deprecated_defaults():
            super().parse_arguments(parser, args)
            self._expand_strategy_name(parser)
        self._share_num_clients(sys.argv[1:] if args is None else args)

    def _share_num_clients(self, args: ArgsType) -> None:
        subcommand = self.config.get("subcommand")
        config = self.config[subcommand] if subcommand else self.config
        share_num_clients(config, args if isinstance(args, list) else [], is_fit=subcommand in (None, "fit"))

    def _expand_strategy_name(self, parser: LightningArgumentParser) -> None:
        subcommand = self.config.get("subcommand")
        name = (self.config[subcommand] if subcommand else self.config).trainer.strategy
        if isinstance(name, str) and name.lower() not in ("auto", *StrategyRegistry):
            if "." not in name and not hasattr(lightning_fed, name) and not hasattr(strategies, name):
                parser.error(unknown_strategy(name))
            named = {"trainer": {"strategy": {"class_path": name}}}
            self.config = parser.parse_object({subcommand: named} if subcommand else named, self.config)

    def _parse_ckpt_path(self) -> None:
        """Give Lightning the migrated hyperparameters; an unreadable checkpoint is reported when it is loaded."""
        command = self.config.get("subcommand")
        path = self.config[command].get("ckpt_path") if command else None
        if not path or not Path(path).is_file():
            return
        saved = upgrade_checkpoint(peek(Path(path)), path).get("hyper_parameters", {})
        if saved and (model := self.config[command].get("model.class_path")):
            saved = {"_class_path": model, **accepted_by(model, saved)}  # else nested values are parsed as options
        with NamedTemporaryFile() as file:  # Lightning reads them from a file only
            torch.save({"hyper_parameters": saved}, file.name)
            self.config[command]["ckpt_path"] = file.name
            super()._parse_ckpt_path()
        self.config[command]["ckpt_path"] = path

    def add_arguments_to_parser(self, parser: LightningArgumentParser) -> None:
        parser.add_argument("--test_after_fit", type=bool, default=False, help="Test the final model after `fit`.")

    def instantiate_trainer(self, **settings: Any) -> Trainer:
        """Add the remedy to Lightning's error about missing GPUs."""
        try:
            return super().instantiate_trainer(**settings)
        except MisconfigurationException as error:
            if str(error).startswith("You requested gpu"):
                remedy = "Lower --trainer.devices: one GPU can host many clients (--trainer.strategy.num_clients)."
                error.args = (f"{error}\n{remedy}",)
            raise

    def after_fit(self) -> None:
        """Test if asked to, and print where the results are, once for all ranks."""
        if self.config.fit.test_after_fit:
            self.trainer.test(self.model, self.datamodule)
        if self.trainer.is_global_zero:
            for kind, place in results(self.trainer):
                print(f"{kind + ':':<13}{place}")


class ReadyToFit(FederatedCLI):
    """Reads what ``fit`` takes, the saved ``config.yaml`` of a run included, makes it, and does not fit.

    Args:
        configs: files or JSON; later ones win.
    """

    def __init__(self, configs: Sequence[str]) -> None:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "LightningCLI's args parameter")  # the program has its own arguments
            super().__init__(["fit", *(f"--config={config}" for config in configs)])

    def _run_subcommand(self, subcommand: str) -> None:
        pass


def accepted_by(class_path: str, hyperparameters: dict[str, Any]) -> dict[str, Any]:
    """Drop saved hyperparameters that are not arguments of the class, as ``load_from_checkpoint`` does."""
    parameters = inspect.signature(pkgutil.resolve_name(class_path)).parameters
    is_other_class = hyperparameters.get("_class_path", class_path).split(".")[-1] != class_path.split(".")[-1]
    if is_other_class or any(each.kind is each.VAR_KEYWORD for each in parameters.values()):
        return hyperparameters
    return {name: value for name, value in hyperparameters.items() if name in parameters or name == "_class_path"}


def unknown_strategy(name: str) -> str:
    """What to say of a strategy that is none: which one was meant, and what this package has."""
    short = [known for known, entry in StrategyRegistry.items() if issubclass(entry["strategy"], FederatedStrategy)]
    classes = [exported for exported in lightning_fed.__all__ if exported.endswith("Strategy")]
    nearest = get_close_matches(name, [*short, *classes], n=1)
    meant = f": did you mean {nearest[0]}?" if nearest else "."
    return (
        f"--trainer.strategy {name} is unknown{meant} This package has {', '.join(short)}, and classes that take "
        "settings, such as FedAvgStrategy."
    )


def results(trainer: Trainer) -> Iterator[tuple[str, str]]:
    """What a finished run has left on disk, besides pictures: each callback that draws names its folder itself.

    Args:
        trainer: after ``fit``, on rank zero.

    Yields:
        kind and place: each logger's folder, each callback's best and last checkpoint.
    """
    # Not trainer.log_dir: that is a broadcast, which needs all ranks alive.
    folders = [str(folder) for logger in trainer.loggers if (folder := logger.log_dir or logger.save_dir)]
    for folder in dict.fromkeys(folders or [trainer.default_root_dir]):
        yield "logs", folder
    for callback in trainer.checkpoint_callbacks:
        if isinstance(callback, ModelCheckpoint):
            for path in dict.fromkeys(filter(None, (callback.best_model_path, callback.last_model_path))):
                yield "checkpoint", path
