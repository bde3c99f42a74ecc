"""Starts the processes of a check, which Ctrl-C ends without a traceback even during their imports."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from multiprocessing import resource_tracker
from typing import Any

from torch.multiprocessing.spawn import start_processes

from lightning_fed._interrupts import blocked_interrupts

SECONDS_TO_CLEAN_UP = 3.0


def run_processes(function: Callable[..., None], arguments: tuple[Any, ...], count: int, method: str = "spawn") -> None:
    """Call ``function(rank, *arguments)`` in new processes; raises a ``ProcessException`` if one fails."""
    context = None
    if os.name == "posix":
        resource_tracker.ensure_running()  # its start would reset the signal mask
    try:
        with blocked_interrupts():
            context = start_processes(run_rank, (function, arguments), count, join=False, start_method=method)
        while not context.join():
            pass
    finally:
        deadline = time.monotonic() + SECONDS_TO_CLEAN_UP
        for process in context.processes if context else ():
            process.join(max(deadline - time.monotonic(), 0))
            process.kill()
            process.join()


def run_rank(rank: int, function: Callable[..., None], arguments: tuple[Any, ...]) -> None:
    """Torch ends a process quietly if this function raises KeyboardInterrupt."""
    if os.name == "posix":
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])
    function(rank, *arguments)
