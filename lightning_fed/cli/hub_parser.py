"""The parser of the commands that run without torch: ``identity``, ``hub``, ``status`` and ``launch``."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable
from typing import NoReturn

from lightning_fed.hub.errors import require_extra


class HubParser(argparse.ArgumentParser):
    """Prints errors without the usage text or a traceback."""

    def error(self, message: str) -> NoReturn:
        self.exit(2, f"{self.prog}: error: {message}\n")

    def run(self, command: Callable[[argparse.Namespace], None], arguments: list[str] | None) -> int:
        """Run a command, which may import the packages of the extra ``hub``, and return the exit code."""
        settings = self.parse_args(arguments)
        try:
            require_extra()
            command(settings)
        except (ImportError, OSError, ValueError) as error:
            if os.environ.get("LIGHTNING_FED_TRACEBACK") == "1":
                raise
            print(f"{self.prog}: error: {error}", file=sys.stderr)
            return 1
        return 0


def up_to(maximum: int) -> Callable[[str], int]:
    """An argument type for the integers from 1 to a maximum."""

    def parse(text: str) -> int:
        if not (text.isdecimal() and 1 <= int(text) <= maximum):
            raise argparse.ArgumentTypeError(f"must be an integer from 1 to {maximum}, got {text!r}")
        return int(text)

    return parse
