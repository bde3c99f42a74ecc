"""Imports the libraries once, and forks a ``python -m lightning_fed`` for each request of a ``Worker``.

A request is JSON with ``arguments``, ``environment`` and ``log``; the answer is the exit status. The server never
imports the user's code or initializes CUDA, so every run starts from the same state.
"""

from __future__ import annotations

import gc
import json
import os
import runpy
import sys
from contextlib import suppress
from importlib import import_module
from multiprocessing.connection import Connection
from tempfile import TemporaryDirectory
from typing import Any

import torch

# Torch imports its compiler when the first optimizer is made.
PRELOADED = ("lightning_fed.cli", "lightning_fed.data", "lightning_fed.modules.image_classifier", "torch._dynamo")


def serve(connection: Connection) -> dict[str, Any]:
    """Answer requests until the connection closes. Returns only in a forked process, with its request."""
    for name in PRELOADED:
        import_module(name)
    folders = [each for each in gc.get_objects() if type(each) is TemporaryDirectory]
    gc.freeze()  # a collection in a fork would copy every page
    with suppress(EOFError, ConnectionError):
        while True:
            request: dict[str, Any] = json.loads(connection.recv_bytes())
            sys.stdout.flush()
            if (pid := os.fork()) == 0:
                connection.close()
                for folder in folders:
                    replace_folder(folder)
                return request
            connection.send_bytes(b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    sys.exit()


def replace_folder(folder: Any) -> None:
    """Give a fork its own temporary folder where a library made one on import, as W&B does, and deletes it at exit."""
    if folder._finalizer.detach():
        folder.__init__()


def run(arguments: list[str], environment: dict[str, str], log: str) -> None:
    """Become the command, which Lightning's launcher can also repeat for further ranks."""
    with open(log, "ab") as file:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(file.fileno(), stream.fileno())
    os.environ.update(environment)
    if (threads := environment.get("OMP_NUM_THREADS", "")).isdecimal() and int(threads) > 0:
        torch.set_num_threads(int(threads))
    sys.argv[1:] = arguments
    runpy.run_module("lightning_fed", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    run(**serve(Connection(int(sys.argv[1]))))
