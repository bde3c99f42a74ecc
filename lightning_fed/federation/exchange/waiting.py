"""What the training thread is sending or waiting for, which the threads of a transport report."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass


@dataclass
class Activity:
    """What the training thread is doing; background threads read it.

    Attributes:
        round: the current round, or None outside training.
        blocked_since: when the current blocking call to other ranks began.
        has_failed: whether the last such call has raised.
    """

    round: int | None = None
    round_printed_at: float = -math.inf
    blocked_since: float | None = None
    has_failed: bool = False


activity = Activity()


@contextmanager
def blocked() -> Iterator[None]:
    """Mark a call that waits for other ranks."""
    activity.blocked_since, activity.has_failed = time.monotonic(), False
    try:
        yield
    except RuntimeError:
        activity.has_failed = True
        raise
    finally:
        activity.blocked_since = None


message_kind: ContextVar[str] = ContextVar("kind", default="")


@contextmanager
def sending(kind: str) -> Iterator[None]:
    """Name what is sent inside, for the audit log. The outermost name counts."""
    token = message_kind.set(message_kind.get() or kind)
    try:
        yield
    finally:
        message_kind.reset(token)
