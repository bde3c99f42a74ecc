"""Run a function on several real ranks, as torchrun would start them, and collect what it returns."""

from __future__ import annotations

import atexit
import gc
import multiprocessing
import os
import pickle
import random
import resource
import signal
import socket
import sys
import threading
import traceback
import warnings
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import numpy as np
import torch

context = multiprocessing.get_context("forkserver")  # see fork_server.py for what it preloads
TESTS = Path(__file__).parent
SEARCH_PATH = os.pathsep.join([str(TESTS.parent), str(TESTS / "startup")])  # PYTHONPATH of a new interpreter

Rank = tuple[BaseProcess, Connection]
_idle: dict[int, list[Rank]] = {}  # by world size; conftest.py ends them after each test file


def run_ranks(world_size: int, function: Callable[..., Any], *args: Any, timeout: float = 120.0) -> list[Any]:
    """Call ``function(*args)`` on ``world_size`` gloo ranks; returns its results in rank order.

    The function must be importable by name. Its result is pickled. A new process costs more than a small fit, so the
    next call in the same test file reuses the ranks with a new process group, unless this one failed or changed them.

    Raises:
        AssertionError: with the traceback of the first rank that failed, or if a rank did not end in time.
    """
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    ranks = _take_idle(world_size) or [_start(rank, world_size) for rank in range(world_size)]
    try:
        for _, pipe in ranks:
            pipe.send((port, os.getcwd(), pickle.dumps((function, args))))
        results = _collect([pipe for _, pipe in ranks], timeout)
    except BaseException:
        _end(ranks)
        raise
    if world_size > 1:
        _idle[world_size] = ranks
    else:  # a single rank is how a test asks for a process that it may change for good
        _end(ranks)
    return results


@atexit.register
def end_idle_ranks() -> None:
    while _idle:
        _end(_idle.popitem()[1])


def _start(rank: int, world_size: int) -> Rank:
    ours, theirs = context.Pipe()
    process = context.Process(target=_serve, args=(theirs, rank, world_size))
    process.start()
    theirs.close()
    return process, ours


def _take_idle(world_size: int) -> list[Rank]:
    """The ranks of the previous call, if all of them report that they are as new."""
    ranks = _idle.pop(world_size, [])
    with suppress(EOFError, ConnectionError):
        if all(pipe.poll(5) and pipe.recv() for _, pipe in ranks):
            return ranks
    _end(ranks)
    return []


def _end(ranks: list[Rank]) -> None:
    for process, _ in ranks:
        process.kill()
    for process, pipe in ranks:
        process.join()
        pipe.close()


def _collect(pipes: list[Connection], timeout: float) -> list[Any]:
    results: dict[int, Any] = {}
    while len(results) < len(pipes):
        ready = wait([pipe for rank, pipe in enumerate(pipes) if rank not in results], timeout)
        assert ready, f"ranks {sorted(set(range(len(pipes))) - set(results))} did not end within {timeout} s"
        for pipe in ready:
            rank = pipes.index(pipe)  # type: ignore[arg-type]
            try:
                succeeded, results[rank] = pickle.loads(pipe.recv_bytes())  # type: ignore[union-attr]
            except (EOFError, ConnectionError):
                raise AssertionError(f"rank {rank} died without a result") from None
            assert succeeded, f"rank {rank} failed:\n{results[rank]}"
    return [results[rank] for rank in range(len(pipes))]


def leave_fork_server() -> None:
    """The first call in a forked rank."""
    gc.freeze()  # a collection would copy every page inherited from the fork server
    gc.set_threshold(700)  # Python's default, instead of that of startup/sitecustomize.py
    atexit._clear()  # the server's handlers would delete temporary folders that later ranks need, such as W&B's
    torch.set_num_threads(1)
    for name in ("PL_GLOBAL_SEED", "PL_SEED_WORKERS"):  # of the test that happened to start the server
        os.environ.pop(name, None)


def _serve(parent: Connection, rank: int, world_size: int) -> None:
    leave_fork_server()
    os.environ.update(
        MASTER_ADDR="127.0.0.1",
        RANK=str(rank),
        LOCAL_RANK=str(rank),
        GROUP_RANK="0",
        WORLD_SIZE=str(world_size),
        LOCAL_WORLD_SIZE=str(world_size),
        TORCHELASTIC_RUN_ID="tests",
        OMP_NUM_THREADS="1",
        WANDB_MODE="offline",
    )
    environment, generators = dict(os.environ), (np.random.get_state(), torch.get_rng_state())
    is_as_new = _watch_process()
    while True:
        port, folder, call = parent.recv()
        os.chdir(folder)
        os.environ.clear()
        os.environ.update(environment, MASTER_PORT=str(port))
        random.seed()
        np.random.set_state(generators[0])
        torch.set_rng_state(generators[1])
        try:
            with warnings.catch_warnings():
                function, args = pickle.loads(call)
                parent.send_bytes(pickle.dumps((True, function(*args))))
        except BaseException:
            parent.send_bytes(pickle.dumps((False, traceback.format_exc())))
        if torch.distributed.is_initialized():
            torch.distributed.destroy_process_group()
        gc.collect()  # closes the call's store and files
        parent.send(is_as_new())


def _watch_process() -> Callable[[], bool]:
    """Returns a test of whether this process is unchanged: no patched function or constant, thread or other setting."""

    def settings() -> tuple[Any, ...]:
        handlers = [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1)]
        limit = resource.getrlimit(resource.RLIMIT_FSIZE)
        return handlers, limit, threading.active_count(), torch.get_default_dtype(), torch.is_grad_enabled()

    watched = ("torch", "torch.cuda", "torch.distributed")
    modules = [module for name, module in sys.modules.items() if name in watched or name.startswith("lightning_fed")]
    values = [(vars(module), name, value) for module in modules for name, value in vars(module).items()]
    before = settings()
    return lambda: settings() == before and all(names.get(name) is value for names, name, value in values)
