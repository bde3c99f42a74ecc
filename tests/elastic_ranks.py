"""Run a function on real ranks that the test kills, stops and restarts, and collect what the others return."""

from __future__ import annotations

import os
import signal
import time
import traceback
from collections.abc import Callable
from datetime import timedelta
from multiprocessing.connection import Connection, wait
from typing import Any

import psutil
import torch.distributed as dist
from ranks import context, leave_fork_server

from lightning_fed.federation.launch.environment import STORE_VARIABLE

# What the keys of the first fit on a store begin with.
FIRST_FIT = "lightning_fed/run/0/0"
# Seconds. A wait for something that must happen ends as soon as it does, so only a failing test pays for DEADLINE.
DEADLINE = 300.0
# Where ranks die, each death costs a few ping timeouts; a shorter one takes the ranks of a busy machine for dead.
PING_TIMEOUT = 1.5


def wait_until(condition: Callable[[], object], timeout: float = DEADLINE) -> None:
    """Poll until a condition holds."""
    deadline = time.monotonic() + timeout
    while not condition():
        assert time.monotonic() < deadline, f"the condition did not hold within {timeout} s"
        time.sleep(0.01)


class Gates:
    """Used by a rank: reports its round, and waits at the given rounds until the test opens them.

    What a test does between ``await_round`` and ``open`` happens in that round, however slow the machine is.
    """

    def __init__(self, *rounds: int) -> None:
        self.rounds = rounds
        self.store = dist.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]), timeout=timedelta(seconds=DEADLINE))

    def reach(self, round: int) -> None:
        self.store.set(f"round of rank/{os.environ['RANK']}", str(round))
        if round in self.rounds:
            self.store.wait([f"open/{round}"])


class ElasticRanks:
    """Ranks that call ``function(*args)``, with a store that outlives each of them; use as a context manager.

    The function must be importable by name. It finds its rank in ``RANK``, as under torchrun, and the store by
    ``store_address()``. Its result is pickled. All processes are killed when the context ends.

    Attributes:
        store: a client of the ranks' store, for what a test and its ranks tell each other.
    """

    def __init__(self, world_size: int, function: Callable[..., Any], *args: Any) -> None:
        self.world_size, self.function, self.args = world_size, function, args
        self.store = dist.TCPStore(
            "127.0.0.1", 0, is_master=True, wait_for_workers=False, timeout=timedelta(seconds=60)
        )
        self._processes: dict[int, Any] = {}
        self._pipes: dict[int, Connection] = {}
        self._results: dict[int, Any] = {}

    def __enter__(self) -> ElasticRanks:
        try:
            for rank in range(self.world_size):
                self._start(rank)
            # Imports take each rank a different time, which must not count towards the timeouts under test.
            self._release(*self._pipes)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for process in self._processes.values():
            process.kill()  # also one that is stopped
        for process in self._processes.values():
            process.join()
            process.close()
        for pipe in self._pipes.values():
            pipe.close()
        del self.store  # left to the garbage collector, it would crash a later test's forked worker

    def pid(self, rank: int) -> int:
        """The process of a rank."""
        return self._processes[rank].pid

    def kill(self, rank: int) -> None:
        """SIGKILL, and wait until the process is gone."""
        self._processes[rank].kill()
        self._processes[rank].join()

    def stop(self, rank: int) -> None:
        """SIGSTOP: the process neither runs nor ends."""
        os.kill(self.pid(rank), signal.SIGSTOP)
        wait_until(lambda: psutil.Process(self.pid(rank)).status() == psutil.STATUS_STOPPED)

    def resume(self, rank: int) -> None:
        """SIGCONT."""
        os.kill(self.pid(rank), signal.SIGCONT)

    def restart(self, rank: int) -> None:
        """Start a rank again; kills it first if it lives."""
        self.kill(rank)
        self._pipes.pop(rank).close()
        self._results.pop(rank, None)
        self.store.delete_key(f"round of rank/{rank}")
        self._start(rank)
        self._release(rank)

    def await_round(self, round: int, *ranks: int) -> None:
        """Wait until some ranks, by default all that live, have reached a round of their :class:`Gates`."""
        deadline = time.monotonic() + DEADLINE
        for rank in ranks or [rank for rank, process in self._processes.items() if process.is_alive()]:
            while int(self.await_key(f"round of rank/{rank}")) < round:
                self._collect(0.01)
                assert time.monotonic() < deadline, f"rank {rank} did not reach round {round} within {DEADLINE} s"

    def open(self, round: int) -> None:
        """Let ranks pass the gate of a round."""
        self.store.set(f"open/{round}", "")

    def await_key(self, key: str, timeout: float = DEADLINE) -> bytes:
        """Wait until a rank has written a key (without prefix) to the store; returns its value.

        Raises:
            AssertionError: with the traceback of a rank that failed, or if nothing came in time (seconds).
        """
        deadline = time.monotonic() + timeout
        while not self.store.check([key]):
            self._collect(0)
            assert time.monotonic() < deadline, f"no rank has written {key!r} within {timeout} s"
            time.sleep(0.01)
        return self.store.get(key)

    def results(self, timeout: float = DEADLINE) -> dict[int, Any]:
        """What each rank has returned, by rank; those that were killed before are not in it.

        Raises:
            AssertionError: with the traceback of a rank that failed, or if one still runs after ``timeout`` seconds.
        """
        deadline = time.monotonic() + timeout
        while self._pending():
            assert self._collect(deadline - time.monotonic()), f"ranks {self._pending()} did not end in {timeout} s"
        return dict(self._results)

    def await_ends(self, *ranks: int, timeout: float = DEADLINE) -> None:
        """Wait until some ranks have returned.

        Raises:
            AssertionError: as :meth:`results` does.
        """
        deadline = time.monotonic() + timeout
        while not self._results.keys() >= set(ranks):
            assert self._collect(deadline - time.monotonic()), f"ranks {ranks} did not end in {timeout} s"

    def _pending(self) -> list[int]:
        return [rank for rank, pipe in self._pipes.items() if rank not in self._results and not pipe.closed]

    def _collect(self, timeout: float) -> bool:
        """Take what has been returned, waiting at most ``timeout`` seconds for some; returns whether there was any."""
        pending = {self._pipes[rank]: rank for rank in self._pending()}
        ready = wait(list(pending), max(timeout, 0))
        for pipe in ready:
            rank = pending[pipe]  # type: ignore[index]
            try:
                succeeded, value = pipe.recv()  # type: ignore[union-attr]
            except (EOFError, ConnectionResetError):  # it was killed
                pipe.close()
                continue
            assert succeeded, f"rank {rank} failed:\n{value}"
            self._results[rank] = value
        return bool(ready)

    def _release(self, *ranks: int) -> None:
        """Let ranks call the function, once all of them have imported it."""
        for rank in ranks:
            assert self._pipes[rank].poll(DEADLINE), f"rank {rank} did not start"
            self._pipes[rank].recv()
        for rank in ranks:
            self._pipes[rank].send("go")

    def _start(self, rank: int) -> None:
        receiver, sender = context.Pipe()
        arguments = (sender, rank, self.world_size, self.store.port, self.function, self.args)
        process = context.Process(target=_run_rank, args=arguments)
        process.start()
        sender.close()
        self._processes[rank], self._pipes[rank] = process, receiver


def _run_rank(
    sender: Connection, rank: int, world_size: int, port: int, function: Callable[..., Any], args: tuple[Any, ...]
) -> None:
    leave_fork_server()
    os.environ.update(
        {
            STORE_VARIABLE: f"127.0.0.1:{port}",
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(port),
            "RANK": str(rank),
            "LOCAL_RANK": str(rank),
            "GROUP_RANK": "0",
            "WORLD_SIZE": str(world_size),
            "LOCAL_WORLD_SIZE": str(world_size),
            "TORCHELASTIC_RUN_ID": "tests",
            "TORCHELASTIC_USE_AGENT_STORE": "True",
            "TORCHELASTIC_RESTART_COUNT": "0",
            "OMP_NUM_THREADS": "1",
            "WANDB_MODE": "offline",
        }
    )
    sender.send("ready")
    sender.recv()
    try:
        sender.send((True, function(*args)))
    except BaseException:
        sender.send((False, traceback.format_exc()))
