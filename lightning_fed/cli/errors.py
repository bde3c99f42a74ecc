"""Prints a user's mistake as a message, and leaves the traceback to every other exception."""

from __future__ import annotations

import argparse
import dis
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

from lightning_fed._lightning import MisconfigurationException, lightning
from lightning_fed.configuration.parser_errors import origin_of, original, package_of

COMMON_ERRORS = ValueError, TypeError, FileNotFoundError, MisconfigurationException
# The exceptions with which each package rejects input.
INPUT_ERRORS: dict[str, tuple[type[Exception], ...]] = {
    "lightning_fed": (*COMMON_ERRORS, ImportError, ConnectionError),  # the last names a site that has failed
    lightning.__name__: COMMON_ERRORS,
    "lightning_fabric": (ValueError, TypeError, MisconfigurationException),
}
PATH_ERRORS = (FileExistsError, FileNotFoundError, IsADirectoryError, NotADirectoryError, PermissionError)


class ConciseParser(argparse.ArgumentParser):
    """Prints an error without the usage text."""

    def error(self, message: str) -> NoReturn:
        self.exit(2, f"{self.prog}: error: {message}\n")


@contextmanager
def concise_errors() -> Iterator[None]:
    """Exit with only the message of a mistake, unless ``LIGHTNING_FED_TRACEBACK=1``."""
    try:
        yield
    except Exception as caught:
        error = original(caught)
        if is_mistake(error) and os.environ.get("LIGHTNING_FED_TRACEBACK") != "1":
            print(f"error: {error}", *getattr(error, "__notes__", ()), sep="\n", file=sys.stderr)
            sys.last_value = error  # as for an uncaught exception: exit handlers tell a failure by it
            sys.exit(1)
        if error is caught:
            raise
        raise error from error.__cause__


def is_mistake(error: BaseException) -> bool:
    """Whether a ``raise`` statement rejected input, or the system a path. Other failed operations are bugs."""
    if isinstance(error, PATH_ERRORS) and error.filename is not None:
        return True
    origin = origin_of(error)
    if origin is None or not isinstance(error, INPUT_ERRORS.get(package_of(error), ())):
        return False
    return dis.opname[origin.tb_frame.f_code.co_code[origin.tb_lasti]] == "RAISE_VARARGS"
