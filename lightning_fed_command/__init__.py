"""The entry point of ``lightning-fed``, which imports torch only for the subcommands that need it.

It is outside ``lightning_fed``, because importing that package must register the strategies with Lightning.
"""

from __future__ import annotations

import sys
from importlib import import_module, metadata
from importlib.util import find_spec, module_from_spec

__all__: list[str] = []

TRAINER_SUBCOMMANDS = {
    "fit": "Train a model.",
    "validate": "Evaluate a model on the validation set.",
    "test": "Evaluate a model on the test set.",
    "predict": "Run a model on the prediction set.",
}
# Name, module whose `main` takes the rest of the command line, and what `lightning-fed --help` says.
OWN_SUBCOMMANDS = {
    "check": ("lightning_fed.cli.check", "Check that each client trains as if it were alone."),
    "compare": ("lightning_fed.cli.compare", "Compare algorithms or settings over several seeds."),
    "configs": ("lightning_fed.cli.configs", "Write the example configurations into ./configs."),
    "doctor": ("lightning_fed.cli.doctor.command", "Check training, resuming and bandwidth on this hardware."),
    "hub": ("lightning_fed.cli.hub", "Run the hub through which sites communicate."),
    "identity": ("lightning_fed.cli.identity", "Create the key and certificate of a site or a hub."),
    "launch": ("lightning_fed.cli.launch", "Launch the ranks of a site, or fault-tolerant ranks."),
    "merge": ("lightning_fed.cli.merge", "Merge several models into one."),
    "report": ("lightning_fed.cli.report", "Write an HTML report of a run or a comparison."),
    "sample": ("lightning_fed.cli.sample", "Generate images with a trained model."),
    "status": ("lightning_fed.cli.status", "Show which sites are connected to a hub."),
}
WITHOUT_TORCH = ("hub", "identity", "status")


def main() -> None:
    match sys.argv[1:]:
        case ["--version"]:
            print("lightning-fed", metadata.version("lightning_fed"))
        case ["--help" | "-h"]:
            print_help()
        case [subcommand, *arguments] if subcommand in WITHOUT_TORCH:
            for package in ("lightning_fed", "lightning_fed.cli"):
                skip_initialization(package)
            sys.exit(import_module(OWN_SUBCOMMANDS[subcommand][0]).main(arguments))
        case _:
            import_module("lightning_fed.cli").main()


def print_help() -> None:
    print("usage: lightning-fed [--help] [--version] SUBCOMMAND ...\n")
    print("Federated and decentralized training for PyTorch Lightning.\n\nsubcommands:")
    for name, summary in (TRAINER_SUBCOMMANDS | {name: each[1] for name, each in OWN_SUBCOMMANDS.items()}).items():
        print(f"  {name:<10}{summary}")
    print("\nFor the options of one, run: lightning-fed SUBCOMMAND --help")


def skip_initialization(package: str) -> None:
    """Make a package's modules importable without running its ``__init__.py``."""
    spec = find_spec(package)
    assert spec is not None
    sys.modules.setdefault(package, module_from_spec(spec))
