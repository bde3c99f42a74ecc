"""The entry point of ``lightning-fed``, which imports torch only for the subcommands that need it.

It is outside ``lightning_fed``, because importing that package must register the strategies with Lightning.
"""

from __future__ import annotations

import signal
import sys
from importlib import import_module
from importlib.util import find_spec, module_from_spec

__all__: list[str] = []

TRAINER_SUBCOMMANDS = {
    "fit": "Train a model.",
    "validate": "Evaluate a model on the validation set.",
    "test": "Evaluate a model on the test set.",
    "predict": "Run a model on the prediction set, or on a table: predict RUN ROWS.",
}
WITHOUT_TORCH = ("hub", "identity", "status")


def main() -> None:
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # until the imports are done; see lightning_fed/_interrupts.py
    match sys.argv[1:]:
        case ["--version"]:
            skip_initialization("lightning_fed")
            print("lightning-fed", import_module("lightning_fed._version").__version__)
        case ["--help" | "-h"]:
            print_help()
        case [subcommand, *arguments] if subcommand in WITHOUT_TORCH or (
            subcommand == "launch" and "--roster" in arguments
        ):
            for package in ("lightning_fed", "lightning_fed.cli"):
                skip_initialization(package)
            with import_module("lightning_fed._interrupts").exiting_on_interrupt():
                sys.exit(import_module(f"lightning_fed.cli.{subcommand}").main(arguments))
        case _:
            import_module("lightning_fed.cli").main()


def print_help() -> None:
    skip_initialization("lightning_fed")
    from lightning_fed.configuration.subcommands import OWN_SUBCOMMANDS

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
