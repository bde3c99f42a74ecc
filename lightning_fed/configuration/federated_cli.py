"""The command line: LightningCLI, with the short names of this package's classes.

``lightning-fed fit --config experiment.yaml --trainer.strategy DFedSAMStrategy --trainer.strategy.rho 0.05``
"""

from __future__ import annotations

import glob
import inspect
import json
import pkgutil
import platform
import re
import shlex
import sys
import warnings
from collections.abc import Iterator, Sequence
from importlib import import_module
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any, NoReturn

import torch
import yaml

import lightning_fed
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
from lightning_fed._lightning.patches import Patches
from lightning_fed.callbacks.figures import site_subfolder, writes_files
from lightning_fed.compat.api.deprecation import without_deprecated_defaults
from lightning_fed.compat.storage import upgrade_checkpoint
from lightning_fed.configuration.arguments import expanded, joined
from lightning_fed.configuration.last_run import EXPERIMENT, experiment_of, keep_last_current, resolve_last
from lightning_fed.configuration.num_clients import share_num_clients
from lightning_fed.configuration.parser_errors import in_one_line
from lightning_fed.configuration.strategy_names import (
    stays_a_name,
    strategy_config,
    unknown_strategy,
    with_expanded_strategy,
)
from lightning_fed.configuration.subcommands import OWN_SUBCOMMANDS
from lightning_fed.configuration.unknown_options import with_suggestion
from lightning_fed.data import ClientDataModule
from lightning_fed.data.sources import open_source
from lightning_fed.federation.checkpoints.folders import saving_callbacks
from lightning_fed.federation.checkpoints.manifest import peek
from lightning_fed.federation.selection import load
from lightning_fed.federation.strategy import FederatedStrategy

SHORT_NAME_PACKAGES = (
    "lightning_fed.callbacks",
    "lightning_fed.data",
    "lightning_fed.modules",
    "diffusers.models.autoencoders",
    "timm",
)
# Settings whose values are in no file that a run writes.
SECRETS = ("api_key", "password", "token")


class SavesConfig(SaveConfigCallback):
    """Writes ``config.yaml`` without keys and passwords, and identifies the experiment in checkpoints."""

    experiment: dict[str, str] | None = None

    def __init__(self, parser: LightningArgumentParser, config: Namespace, *args: Any, **kwargs: Any) -> None:
        super().__init__(parser, without_secrets(config), *args, **kwargs)

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        is_due = not self.already_saved and "://" not in trainer.default_root_dir
        super().setup(trainer, pl_module, stage)
        if is_due and (own := site_subfolder(trainer)) and writes_files(trainer):
            (folder := Path(trainer.default_root_dir, own)).mkdir(parents=True, exist_ok=True)
            self.parser.save(
                self.config, folder / self.config_filename, skip_none=False, overwrite=True, multifile=False
            )

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        if self.experiment is not None:
            checkpoint[EXPERIMENT] = json.dumps(self.experiment)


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
    """Knows the short names of strategies and the example configs, and prints errors in one line."""

    def parse_args(self, args: Sequence[str] | None = None, *more: Any, **kwargs: Any) -> Namespace:  # type: ignore[override]
        return super().parse_args([*expanded(sys.argv[1:] if args is None else args)], *more, **kwargs)

    def parse_string(self, *args: Any, **kwargs: Any) -> Namespace:
        """Read a config, with Lightning's own classes taken from the package in use."""

        def translated(value: Any) -> Any:  # of any argument: releases of jsonargparse name the text differently
            pattern = rf"""(class_path["']?:\s*["']?){re.escape(OTHER)}\."""
            if not isinstance(value, str):
                return value
            return with_expanded_strategy(re.sub(pattern, rf"\1{PACKAGE}.", value))

        return super().parse_string(*map(translated, args), **{name: translated(each) for name, each in kwargs.items()})

    def error(self, message: str, ex: Exception | None = None) -> NoReturn:
        line = in_one_line(with_suggestion(message))
        if "subclass of" in message and OTHER in sys.modules and FIX not in line:
            line += f" Does the class use {OTHER}? {FIX}"
        super().error(line, ex)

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
            for package in SHORT_NAME_PACKAGES:
                import_module(package)
        with without_deprecated_defaults():
            super().parse_arguments(parser, args)
            self._expand_strategy_name(parser)
        self._arguments = sys.argv[1:] if args is None else args
        self._share_num_clients(self._arguments)
        self._requested = self.config.clone()  # a checkpoint and a random seed change `config`

    def _share_num_clients(self, args: ArgsType) -> None:
        subcommand = self.config.get("subcommand")
        config = self.config[subcommand] if subcommand else self.config
        share_num_clients(config, args if isinstance(args, list) else [], is_fit=subcommand in (None, "fit"))

    def _expand_strategy_name(self, parser: LightningArgumentParser) -> None:
        subcommand = self.config.get("subcommand")
        config = self.config[subcommand] if subcommand else self.config
        name = config.trainer.strategy
        strategy = None if stays_a_name(name) and not needs_num_clients(config) else strategy_config(name)
        if strategy is None and isinstance(name, str) and name.lower() not in ("auto", *StrategyRegistry):
            if "." not in name and not hasattr(lightning_fed, name) and not hasattr(strategies, name):
                parser.error(unknown_strategy(name))
            strategy = {"class_path": name}
        if strategy is not None:
            named = {"trainer": {"strategy": strategy}}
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

    def _prepare_subcommand_parser(self, klass: type, subcommand: str, **kwargs: Any) -> LightningArgumentParser:
        parser = super()._prepare_subcommand_parser(klass, subcommand, **kwargs)
        if subcommand == "predict":
            about = "File for a TabularModel's predictions of --data.test. Short form: lightning-fed predict RUN ROWS."
            parser.add_argument("--out", type=str | None, default=None, help=about)
        return parser

    def predict(self, **arguments: Any) -> None:
        """Write a table's predictions, unless a subclass or a callback of the user's handles them.

        :meta private:
        """
        from lightning_fed.configuration.predictions import write_predictions
        from lightning_fed.modules import TabularModel

        out, path, data = self.config.predict.out, arguments.get("ckpt_path"), self.datamodule
        is_table = isinstance(self.model, TabularModel) and isinstance(data, ClientDataModule)
        rows = data.splits().test if is_table and path and Path(path).is_file() else None
        if out and rows is None:
            raise ValueError("--out needs a TabularModel, a checkpoint in --ckpt_path, and the rows in --data.test.")
        parts = [self.model, *self.trainer.callbacks]  # type: ignore[attr-defined]
        is_custom = any(
            type(part).__module__.split(".")[0] not in ("lightning_fed", PACKAGE.split(".")[0]) for part in parts
        )
        if rows is None or (is_custom and not out):
            self.trainer.predict(**arguments)
        elif self.trainer.is_global_zero:
            model = type(self.model).load_from_checkpoint(path, "cpu", weights_only=arguments.get("weights_only"))
            rows = open_source(rows, "test") if isinstance(rows, dict) else rows
            print(f"{'predictions:':<13}{write_predictions(model, rows, out)}")

    def instantiate_trainer(self, **settings: Any) -> Trainer:
        """Add the remedy to Lightning's error about missing GPUs."""
        try:
            return super().instantiate_trainer(**settings)
        except MisconfigurationException as error:
            if str(error).startswith("You requested gpu"):
                remedy = "Lower --trainer.devices: one GPU can host many clients (--trainer.strategy.num_clients)."
                error.args = (f"{error}\n{remedy}",)
            raise

    def _run_subcommand(self, subcommand: str) -> None:
        self._identify_run(subcommand)
        try:
            with Patches() as patches:
                keep_last_current(self.trainer, patches)
                super()._run_subcommand(subcommand)
        except (SystemExit, KeyboardInterrupt) as error:  # Lightning exits after Ctrl-C and SIGTERM
            if isinstance(error.__context__, KeyboardInterrupt):
                # Lightning has killed the other ranks. The thread that watches this list would now kill this one.
                getattr(self.trainer.strategy.launcher, "procs", []).clear()
            if subcommand == "fit" and self.trainer.interrupted and writes_files(self.trainer):
                print(f"\n{self._how_to_resume()}", flush=True)
            raise

    def _identify_run(self, subcommand: str) -> None:
        """Resolve ``--ckpt_path last``, and record what later commands need to find this run."""
        dumped = self._parser(subcommand).dump(self._requested[subcommand], skip_none=False, skip_validation=True)
        config = without_secrets(yaml.safe_load(dumped))
        experiment, options = experiment_of(config), self.config_init[subcommand]
        if options.get("ckpt_path") == "last":
            options["ckpt_path"] = resolve_last(self.trainer, experiment, logger_versions(config["trainer"]["logger"]))
        for callback in self.trainer.callbacks:  # type: ignore[attr-defined]
            if isinstance(callback, SavesConfig):
                callback.experiment, callback.config["ckpt_path"] = experiment, options.get("ckpt_path")

    def _how_to_resume(self) -> str:
        callbacks = [each for each in saving_callbacks(self.trainer) if not each.save_weights_only]
        saved = [each.last_model_path or each.best_model_path for each in callbacks if each._last_global_step_saved]
        if not (path := next(filter(None, saved), self.trainer.ckpt_path)):
            return "This run has saved no checkpoint to resume from."
        is_found = any(saved) and any([*Path(each.dirpath or "").glob("*.ckpt")] for each in callbacks)
        option = ["--ckpt_path", "last" if is_found else str(path)]
        if not isinstance(self._arguments, list):
            return f"To resume, set ckpt_path to {option[1]}."
        kept = [each for each in joined(self._arguments, "--ckpt_path") if not each.startswith("--ckpt_path=")]
        secrets = [each for each in kept if each.startswith("--") and each.rpartition(".")[2] in SECRETS]
        shown = [re.sub(rf"(\.({'|'.join(SECRETS)})=).*", r"\1...", each) for each in joined(kept, *secrets)]
        federation = getattr(self.trainer.strategy, "federation", None)
        is_site = federation is not None and federation.ranks.are_sites
        how = "start every stopped site's launcher again, with" if is_site else "run"
        return f"To resume, {how}:\n  {shlex.join(['lightning-fed', *shown, *option])}"

    def after_fit(self) -> None:
        """Test if asked to, and print where the results are, once for all ranks or for each site."""
        if self.config.fit.test_after_fit:
            self.trainer.test(self.model, self.datamodule)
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


def needs_num_clients(config: Namespace) -> bool:
    """Whether the data is known to be partitioned for another number of clients than one per rank."""
    trainer, clients = config.trainer, config.get("data.init_args.num_clients")
    devices = "1" if (trainer.accelerator, trainer.devices) == ("cpu", "auto") else str(trainer.devices)
    if not (clients and devices.isdecimal()) or clients == int(devices) * trainer.num_nodes:
        return False
    return ClientDataModule in getattr(pkgutil.resolve_name(config.data.class_path), "__mro__", ())


def logger_versions(loggers: Any) -> str:
    """A glob pattern of the first logger's run folders: all of them, unless its config sets a version."""
    logger = loggers[0] if isinstance(loggers, list) and loggers else loggers
    arguments = logger.get("init_args", {}) if isinstance(logger, dict) else {}
    version = arguments.get("id") or arguments.get("version")
    if version is None:
        return "*"
    return (glob.escape(version) or ".") if isinstance(version, str) else f"version_{version}"


def results(trainer: Trainer) -> Iterator[tuple[str, str]]:
    """What a finished run has left on disk, besides pictures: each callback that draws names its folder itself.

    Args:
        trainer: after ``fit``. Only rank zero and each site's first rank have results.

    Yields:
        kind and place: each logger's folder, each callback's best and last checkpoint.
    """
    if trainer.is_global_zero:
        # Not trainer.log_dir: that is a broadcast, which needs all ranks alive.
        folders = [str(folder) for logger in trainer.loggers if (folder := logger.log_dir or logger.save_dir)]
        for folder in dict.fromkeys(folders or [trainer.default_root_dir]):
            yield "logs", folder
    ranks = trainer.strategy.federation.ranks if isinstance(trainer.strategy, FederatedStrategy) else None
    if ranks is not None and ranks.are_sites and ranks.site.is_global_zero:
        yield "metrics", load("sites.metrics_file").metrics_path(trainer, ranks.site_of[ranks.global_rank])
    elif not trainer.is_global_zero:
        return
    for callback in trainer.checkpoint_callbacks:
        if isinstance(callback, ModelCheckpoint):
            for path in dict.fromkeys(filter(None, (callback.best_model_path, callback.last_model_path))):
                yield "checkpoint", path
