"""The program ``lightning-fed``: LightningCLI's subcommands, and those of this package."""

from __future__ import annotations

import sys
import warnings
from contextlib import ExitStack
from importlib import import_module

from lightning_fed._interrupts import exiting_on_interrupt
from lightning_fed._lightning import ArgsType
from lightning_fed.cli.errors import concise_errors
from lightning_fed.configuration.federated_cli import FederatedCLI
from lightning_fed.configuration.subcommands import OWN_SUBCOMMANDS

__all__ = ["FederatedCLI", "main"]


def main(args: ArgsType = None) -> None:
    """Run ``lightning-fed``.

    Args:
        args: command-line arguments; by default ``sys.argv[1:]``.
    """
    if "" not in sys.path:
        sys.path.insert(0, "")  # as `python -m` does: a config names classes of files that lie here
    # Lightning's use of torch's trees, of which a user can change nothing.
    warnings.filterwarnings("ignore", ".*LeafSpec")
    arguments = sys.argv[1:] if args is None else args
    with ExitStack() as stack:
        if args is None:  # a caller in Python gets the exception
            stack.enter_context(concise_errors())
            stack.enter_context(exiting_on_interrupt())
        if isinstance(arguments, list) and arguments[:1] and arguments[0] in OWN_SUBCOMMANDS:
            module, _ = OWN_SUBCOMMANDS[arguments[0]]
            sys.exit(import_module(module).main(arguments[1:]))
        match arguments:
            case ["predict", run, *others] if not run.startswith("-"):
                sys.exit(import_module("lightning_fed.cli.predict").main([run, *others]))
        FederatedCLI(args)
