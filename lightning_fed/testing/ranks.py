"""A function on several real ranks.

Ranks are forks of this process: so they can call a lambda or a closure, and start at once. What makes a fork of a
process with threads dangerous are locks and thread pools that it inherits without their threads. Here a rank computes
with one thread, which uses no pool, and joins a process group of its own.
"""

from __future__ import annotations

import gc
import json
import multiprocessing
import os
import socket
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection, wait
from queue import SimpleQueue
from typing import Any

import torch

from lightning_fed.federation.launch.parent_script import PARENT_VARIABLE

SECONDS = 60.0
# What torch says in a fork of a process that has differentiated while it saw a GPU: its autograd has threads then.
CANNOT_DIFFERENTIATE = "Unable to handle autograd's threading in combination with fork"


class RankFailed(RuntimeError):
    """A rank has raised, died or not ended in time."""


def on_ranks(number: int, function: Callable[[], Any], seconds: float = SECONDS) -> list[Any]:
    """Call a function once on new ranks; see :func:`forked_ranks`."""
    with forked_ranks(number, function, seconds) as call:
        return call()


@contextmanager
def forked_ranks(
    number: int, function: Callable[..., Any], seconds: float = SECONDS
) -> Iterator[Callable[..., list[Any]]]:
    """Start gloo ranks that call a function on request. A fork costs more than a small fit, so they can be reused.

    Args:
        number: of ranks.
        function: takes and returns what JSON can hold, so nothing is unpickled.
        seconds: after which ranks that have not finished a call count as hanging.

    Yields:
        A function that passes its arguments to all ranks and returns their results in rank order. It raises
        :class:`RankFailed` with the traceback of the first rank that failed.
    """
    if torch.distributed.is_initialized():
        raise RuntimeError(
            "This process is already a distributed rank. Call check_algorithm in a process without a process group."
        )
    gc.collect()  # a fork would crash when it finalizes garbage that owns threads, such as a TCPStore
    fork, port = multiprocessing.get_context("fork"), free_port()
    pipes: list[Connection] = []
    ranks: list[Any] = []

    def call(*arguments: Any) -> list[Any]:
        for pipe in pipes:
            with suppress(ConnectionError):  # collect names a rank that has died
                pipe.send_bytes(json.dumps(arguments).encode())
        return collect(pipes, seconds)

    try:
        for rank in range(number):
            ours, theirs = fork.Pipe()
            pipes.append(ours)
            place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "WORLD_SIZE": number, "LOCAL_RANK": rank}
            process = fork.Process(target=be_rank, args=(function, place, theirs, pipes), daemon=True)
            process.start()
            ranks.append(process)
            theirs.close()
        yield call
    finally:
        for process in ranks:
            process.kill()
            process.join()
            process.close()
        for pipe in pipes:
            pipe.close()


def free_port() -> int:
    """A port of this machine that nobody listens on."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def collect(pipes: Sequence[Connection], seconds: float) -> list[Any]:
    """What the ranks send, in their order."""
    results: dict[int, Any] = {}
    deadline = time.monotonic() + seconds
    while len(results) < len(pipes):
        missing = [rank for rank in range(len(pipes)) if rank not in results]
        ready = wait([pipes[rank] for rank in missing], max(0.0, deadline - time.monotonic()))
        if not ready:
            raise RankFailed(
                f"ranks {missing} were not done after {seconds:g} s. Ranks wait for each other if they do not call the "
                "same methods of the exchange in the same order."
            )
        for rank in missing:
            if pipes[rank] in ready:
                results[rank] = receive(pipes[rank], rank)
    return [results[rank] for rank in range(len(pipes))]


def receive(pipe: Connection, rank: int) -> Any:
    """What one rank sends."""
    try:
        message = json.loads(pipe.recv_bytes())
    except (EOFError, ConnectionError):
        raise RankFailed(f"rank {rank} exited without reporting an error.") from None
    if CANNOT_DIFFERENTIATE in message.get("error", ""):
        raise RankFailed(
            "torch cannot train in forks of this process, because it has already trained with a GPU visible, or "
            "first with torch.compile. Set CUDA_VISIBLE_DEVICES='' in the first case, or call check_algorithm before "
            "any other training."
        )
    if "error" in message:
        raise RankFailed(f"on rank {rank}:\n{message['error']}")
    return message["result"]


def be_rank(function: Callable[..., Any], place: dict[str, Any], parent: Connection, pipes: list[Connection]) -> None:
    """Answer the parent's calls until it ends this process: as long as a rank lives, its peers see no failure."""
    gc.freeze()  # a collection would copy every page inherited from the parent
    for pipe in pipes:
        pipe.close()  # the parent's ends, or nobody would notice that it has died
    calls: SimpleQueue[list[Any]] = SimpleQueue()
    threading.Thread(target=listen, args=(parent, calls), daemon=True).start()
    torch.set_num_threads(1)
    os.environ.update({name: str(value) for name, value in place.items()}, NODE_RANK="0")
    os.environ.pop(PARENT_VARIABLE, None)  # this place is not that of a script which has started ranks itself
    while True:
        try:
            message = {"result": function(*calls.get())}
        except BaseException:
            message = {"error": traceback.format_exc()}
        parent.send_bytes(json.dumps(message).encode())


def listen(parent: Connection, calls: SimpleQueue[list[Any]]) -> None:
    """Queue the parent's calls. If the parent dies, its end of the pipe closes and this rank exits, even in a call."""
    try:
        while True:
            calls.put(json.loads(parent.recv_bytes()))
    finally:
        os._exit(1)
