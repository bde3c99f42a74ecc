"""Prints a user's mistake as a message, and leaves the traceback to every other exception."""

from __future__ import annotations

import dis
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import TracebackType

from lightning_fed._lightning import MisconfigurationException, lightning

# The exceptions with which each package rejects input.
INPUT_ERRORS: dict[str, tuple[type[Exception], ...]] = {
    "lightning_fed": (ValueError, TypeError, FileNotFoundError, ImportError, MisconfigurationException),
    lightning.__name__: (ValueError, FileNotFoundError, MisconfigurationException),
}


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
    """Whether a ``raise`` statement rejected input. An operation that fails with the same type is a bug."""
    origin = _origin(error)
    if origin is None or not isinstance(error, INPUT_ERRORS.get(_package(error), ())):
        return False
    return dis.opname[origin.tb_frame.f_code.co_code[origin.tb_lasti]] == "RAISE_VARARGS"


def original(error: BaseException) -> BaseException:
    """The constructor's exception that jsonargparse has wrapped, or else the error itself."""
    origin = _origin(error)
    if origin is None or _package(error) != "jsonargparse":
        return error
    # For a union it tries every type and chains only the first failure; the others remain in its frame.
    attempts = [*origin.tb_frame.f_locals.get("exceptions", ()), error.__cause__]
    causes = (original(attempt) for attempt in attempts if isinstance(attempt, Exception))
    return next((cause for cause in causes if _package(cause) not in ("jsonargparse", "")), error)


def _origin(error: BaseException) -> TracebackType | None:
    entry = error.__traceback__
    while entry is not None and entry.tb_next is not None:
        entry = entry.tb_next
    return entry


def _package(error: BaseException) -> str:
    origin = _origin(error)
    return origin.tb_frame.f_globals.get("__name__", "").partition(".")[0] if origin else ""
