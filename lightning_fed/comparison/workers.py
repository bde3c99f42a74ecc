"""Starts the processes of a comparison's runs, each with its share of the cores and GPUs."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from multiprocessing import Pipe
from pathlib import Path
from queue import SimpleQueue
from threading import Event
from typing import Any

import torch

from lightning_fed._lightning import PACKAGE
from lightning_fed._lightning.choice import VARIABLE
from lightning_fed.comparison.configs import Config

FORKS = sys.platform == "linux"  # elsewhere, system libraries do not survive a fork
POLL_SECONDS = 0.1


class Worker:
    """One of ``jobs`` slots, which runs one command at a time. Where it can, it forks them, to import only once."""

    def __init__(self, slot: int, jobs: int) -> None:
        self.slot, self.jobs = slot, jobs
        self._process: subprocess.Popen[bytes] | None = None
        self._connection: Any = None

    def resources(self, trainer: Config) -> dict[str, str]:
        """Environment variables that give a run its threads and, if it asks for a number of GPUs, the next ones."""
        devices = str(trainer.get("devices"))
        count = int(devices) if devices.isdecimal() else 0
        threads = max(1, torch.get_num_threads() // (self.jobs * max(count, 1)))
        resources = {"OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS", str(threads))}
        if count and self.jobs > 1 and trainer.get("accelerator", "auto") in ("auto", "gpu", "cuda"):
            gpus = visible_gpus()
            if count < len(gpus):
                chosen = [gpus[(self.slot * count + place) % len(gpus)] for place in range(count)]
                resources["CUDA_VISIBLE_DEVICES"] = ",".join(chosen)
        return resources

    def run(self, arguments: list[str], environment: dict[str, str], log: Path, stop: Event) -> bool:
        """Run ``lightning-fed`` with these arguments until it ends or ``stop`` is set; returns whether it succeeded."""
        log.write_bytes(b"")
        if not FORKS:
            process = self._start(["lightning_fed", *arguments], environment, log)
            while process.poll() is None:
                if stop.wait(POLL_SECONDS):
                    self.kill()
            return process.returncode == 0
        if self._process is None:
            self._connection, theirs = Pipe()
            threads = {"OMP_NUM_THREADS": environment["OMP_NUM_THREADS"]}  # numerical libraries read it on import
            with theirs:
                self._start([f"{__package__}.fork_server", str(theirs.fileno())], threads, log, theirs.fileno())
        with suppress(EOFError, OSError):  # the server has died
            request = {"arguments": arguments, "environment": environment, "log": str(log)}
            self._connection.send_bytes(json.dumps(request).encode())
            while not stop.is_set():
                if self._connection.poll(POLL_SECONDS):
                    return int(self._connection.recv_bytes()) == 0
        self.kill()
        return False

    def _start(self, module: list[str], environment: dict[str, str], log: Path, *files: int) -> subprocess.Popen[bytes]:
        """Start ``python -m`` in a process group of its own."""
        with open(log, "ab") as output:
            self._process = subprocess.Popen(
                [sys.executable, "-m", *module],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                env={**os.environ, **environment, VARIABLE: PACKAGE},
                start_new_session=True,
                pass_fds=files,
            )
        return self._process

    def kill(self) -> None:
        """End the current run and all its processes."""
        if self._process is not None:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
        self.close()

    def close(self) -> None:
        """Let the idle server exit, and wait for it."""
        if self._connection is not None:
            self._connection.close()
        if self._process is not None:
            self._process.wait()
        self._process = self._connection = None


class Workers:
    """The slots of one comparison; use it as a context manager."""

    def __init__(self, jobs: int) -> None:
        self.jobs = jobs
        self._idle: SimpleQueue[Worker] = SimpleQueue()
        for slot in range(jobs):
            self._idle.put(Worker(slot, jobs))

    @contextmanager
    def take(self) -> Iterator[Worker]:
        worker = self._idle.get()
        try:
            yield worker
        finally:
            self._idle.put(worker)

    def __enter__(self) -> Workers:
        return self

    def __exit__(self, *_: object) -> None:
        while not self._idle.empty():
            self._idle.get().close()


def visible_gpus() -> list[str]:
    """The GPUs of this process, as ``CUDA_VISIBLE_DEVICES`` names them."""
    count, visible = torch.cuda.device_count(), os.environ.get("CUDA_VISIBLE_DEVICES")
    return [name.strip() for name in visible.split(",")][:count] if visible else [*map(str, range(count))]
