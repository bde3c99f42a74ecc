"""Lets Ctrl-C end ``lightning-fed`` without a traceback. Programs that only import the package are not affected.

During the imports, the signal's default action ends the process. Afterwards it raises KeyboardInterrupt, so that
the command cleans up, and the exit status is 130.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

STATUS = 128 + signal.SIGINT
SECONDS_TO_RESPOND = 1.0


class Handler:
    """Python's handler of SIGINT, with a record of whether it was called."""

    was_called = False

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self.was_called = True
        raise KeyboardInterrupt


@contextmanager
def exiting_on_interrupt() -> Iterator[None]:
    """Exit with ``STATUS`` however the command fails after Ctrl-C: libraries and other ranks raise their own errors."""
    is_default = signal.getsignal(signal.SIGINT) in (signal.SIG_DFL, signal.default_int_handler)
    if not is_default or threading.current_thread() is not threading.main_thread():
        yield  # a background job of a shell ignores the signal
        return
    handler, report = Handler(), sys.unraisablehook

    def on_unraisable(unraisable: Any) -> None:
        if unraisable.exc_type is not KeyboardInterrupt:
            report(unraisable)
        elif signal.getsignal(signal.SIGINT) is handler:  # it was lost in a finalizer, and the command would go on
            threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGINT)).start()

    sys.unraisablehook = on_unraisable  # stays for the exit handlers
    signal.signal(signal.SIGINT, handler)
    try:
        yield
    except BaseException as error:
        has_succeeded = isinstance(error, SystemExit) and not error.code  # as `hub`, which runs until it is interrupted
        if not handler.was_called or has_succeeded or os.environ.get("LIGHTNING_FED_TRACEBACK") == "1":
            raise
        if not isinstance(error, SystemExit):
            sys.last_value = error  # as for an uncaught exception: exit handlers tell a failure by it
        sys.exit(STATUS)
    finally:
        if signal.getsignal(signal.SIGINT) is handler:
            signal.signal(signal.SIGINT, signal.default_int_handler)


@contextmanager
def interruptible(end_children: Callable[[], object] = lambda: None) -> Iterator[None]:
    """Let Ctrl-C end the command while torch waits for other processes in C++, where Python handles no signal."""
    is_command = isinstance(signal.getsignal(signal.SIGINT), Handler)
    if not is_command or threading.current_thread() is not threading.main_thread():
        yield
        return
    (reader, writer), has_returned = socket.socketpair(), threading.Event()

    def watch() -> None:
        while numbers := reader.recv(64):
            if signal.SIGINT in numbers and not has_returned.wait(SECONDS_TO_RESPOND):
                end_children()
                os._exit(STATUS)

    writer.setblocking(False)
    watcher, before = threading.Thread(target=watch, daemon=True), signal.set_wakeup_fd(writer.fileno())
    watcher.start()
    try:
        with blocked_interrupts():  # torch logs a C++ stack for an interrupted system call
            yield
    finally:
        has_returned.set()
        signal.set_wakeup_fd(before)
        writer.close()
        watcher.join()
        reader.close()


@contextmanager
def blocked_interrupts() -> Iterator[None]:
    """Keep SIGINT from this thread, and from the threads and processes that it starts inside."""
    if not hasattr(signal, "pthread_sigmask"):
        yield
        return
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def is_run_as_module() -> bool:
    """Whether ``python -m lightning_fed`` is importing the package, which it does before it runs ``__main__``."""
    if sys.argv[:1] != ["-m"] or len(sys.orig_argv) < len(sys.argv):
        return False
    return sys.orig_argv[-len(sys.argv)].removeprefix("-m") in ("lightning_fed", "lightning_fed.__main__")


if is_run_as_module() and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
