"""Where the ranks of an elastic federation find each other: a ``TCPStore`` that no rank hosts.

It may outlive a program, and a program may fit more than once, so each fit has a name in it. All ranks of a program
call a fit by the same name, and so does a rank that was started again. Processes of another program find another name:
the next ``srun`` of a batch script, a run that resumes after all ranks have crashed, or the second of two commands.
"""

from __future__ import annotations

import atexit
import itertools
import os
import threading
import time
from contextlib import suppress
from datetime import timedelta
from functools import cache

import torch.distributed as dist

from lightning_fed.features.sites.store.secret import MOST_COUNT, SharedValue, Signatures, SignedStore, flag, integer
from lightning_fed.federation.launch.environment import STORE_VARIABLE, is_ending_normally

SECONDS_BETWEEN_BEATS = 0.5
# Without a beat for so long no process of a program lives; generous, for machines that are busy.
SECONDS_TO_LISTEN = 5.0


def store_address() -> tuple[str, int] | None:
    """Host and port of the store that outlives the ranks; None if whatever started this rank hosts none.

    Raises:
        ValueError: if LIGHTNING_FED_STORE is set to something else than ``host:port``.
    """
    if address := os.environ.get(STORE_VARIABLE):
        host, _, port = address.rpartition(":")
        if not host or not port.isdecimal():
            raise ValueError(f"{STORE_VARIABLE}={address!r} is not of the form host:port.")
        return host.strip("[]"), int(port)
    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True":
        return os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    return None


def required_store_address() -> tuple[str, int]:
    """As :func:`store_address`, for fault tolerance.

    Raises:
        RuntimeError: if there is no such store.
    """
    if (address := store_address()) is None:
        raise RuntimeError(
            "on_peer_loss='drop' needs a store that outlives every rank, but this launcher provides none. Start "
            "with `lightning-fed launch`, with torchrun, or with plain `python` (start_method='popen'), or set "
            f"{STORE_VARIABLE} to the host:port of a store."
        )
    return address


def connect_store(host: str, port: int, timeout: float) -> dist.TCPStore:
    """A client of the store with a connection of its own.

    Args:
        host: where the store is.
        port: where the store is.
        timeout: seconds for the connection, and for each later wait for a key.

    Raises:
        ConnectionError: if nothing answers there.
    """
    try:
        return dist.TCPStore(host, port, is_master=False, wait_for_workers=False, timeout=timedelta(seconds=timeout))
    except RuntimeError as error:
        raise ConnectionError(f"Cannot reach the federation's store at {host}:{port}: {error}") from error


def next_fit_name(host: str, port: int, rank: int) -> str:
    """What the next fit of this process is called.

    Args:
        host: where the store is.
        port: where the store is.
        rank: this one.
    """
    return _program_of(os.getpid(), host, port, rank).next_fit()  # a forked process is another one


@cache
def _program_of(process: int, host: str, port: int, rank: int) -> Program:
    return Program(host, port, rank)


class Program:
    """The program that this process belongs to: the first of the store's that is not over for it.

    Args:
        host: where the store is.
        port: where the store is.
        rank: this one.

    Attributes:
        name: of the program; others' fits never have it.
    """

    def __init__(self, host: str, port: int, rank: int) -> None:
        self._rank, self._fits = rank, itertools.count()
        self._restarts = int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"))
        # Not signed, as the next program may have another secret.
        client = dist.PrefixStore("lightning_fed/programs", connect_store(host, port, timeout=60.0))
        self._store = SignedStore(client, Signatures(b"", "programs"))
        self.name = next(name for number in itertools.count() if self._belongs_to(name := f"{_start()}/{number}"))
        self._over = threading.Event()
        self._pulse = threading.Thread(target=self._beat, name="pulse", daemon=True)
        self._pulse.start()
        atexit.register(self._end)

    def next_fit(self) -> str:
        """A name for one more fit."""
        return f"{self.name}/{next(self._fits)}"

    def _belongs_to(self, program: str) -> bool:
        is_dead = self._store.value(f"{program}/is dead", flag)
        if is_dead.get():
            return False
        restarts = self._store.value(f"{program}/rank {self._rank}", integer(0, MOST_COUNT))
        before = restarts.get()
        was_restarted = before is not None and self._restarts > before
        if self._has_ended(program).get() and not was_restarted:
            return False
        restarts.set(self._restarts)
        if before is None or self._lives(program) or (was_restarted and self._store.add(f"{program}/ended", 0)):
            return True
        is_dead.set(True)
        return False

    def _has_ended(self, program: str) -> SharedValue[bool]:
        return self._store.value(f"{program}/rank {self._rank} has ended", flag)

    def _lives(self, program: str) -> bool:
        """Whether another process of a program gives a sign of life."""
        beats, deadline = self._store.add(f"{program}/beats", 0), time.monotonic() + SECONDS_TO_LISTEN
        while time.monotonic() < deadline:
            if self._store.add(f"{program}/beats", 0) != beats:
                return True
            time.sleep(SECONDS_BETWEEN_BEATS / 5)
        return False

    def _beat(self) -> None:
        with suppress(RuntimeError):  # the store is gone, and with it whoever might ask
            while not self._over.wait(SECONDS_BETWEEN_BEATS):
                self._store.add(f"{self.name}/beats", 1)

    def _end(self) -> None:
        """At the end of the interpreter, but for one that an exception ends: another process may take its place."""
        self._over.set()
        self._pulse.join()
        if is_ending_normally():
            with suppress(RuntimeError):
                self._has_ended(self.name).set(True)
                self._store.add(f"{self.name}/ended", 1)


def _start() -> str:
    """What tells this start of the ranks from others, where all of them know it."""
    variables = []
    if "TORCHELASTIC_RUN_ID" not in os.environ:
        variables = ["SLURM_JOB_ID", "SLURM_STEP_ID"]
    elif STORE_VARIABLE not in os.environ:  # torchrun, which restarts all ranks together
        variables = ["TORCHELASTIC_RUN_ID", "TORCHELASTIC_RESTART_COUNT"]
    return "-".join(["run", *(os.environ.get(variable, "") for variable in variables)])
