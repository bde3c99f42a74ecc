"""Starts and stops nats-server as a federation's hub."""

from __future__ import annotations

import asyncio
import ctypes
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from filelock import FileLock, Timeout
from nats.aio.msg import Msg

from lightning_fed.hub.configuration import write_configuration
from lightning_fed.hub.errors import HubError
from lightning_fed.hub.identity import Identity
from lightning_fed.hub.link import Link
from lightning_fed.hub.roster import Roster
from lightning_fed.hub.status import Status, write_status
from lightning_fed.hub.store import SHARED, Store

SYSTEM_FOLDERS = ("/usr/local/sbin", "/usr/sbin")  # not on an ordinary user's PATH
START_SECONDS = 60.0
MIN_FREE_BYTES = 2**24
PR_SET_PDEATHSIG = 1


def find_server() -> str:
    """Return the path of nats-server, or raise FileNotFoundError."""
    if program := shutil.which("nats-server", path=os.pathsep.join([*os.get_exec_path(), *SYSTEM_FOLDERS])):
        return program
    raise FileNotFoundError(
        "The hub needs nats-server 2.9 or later. Install it with `apt install nats-server`, or without root put the "
        "program from https://github.com/nats-io/nats-server/releases on your PATH."
    )


def create_streams(link: Link) -> None:
    """Create the stores of a roster and publish its digest, as the hub's identity."""
    roster = link.roster
    Store(link, roster.hub.name, "").create()
    for owner in (SHARED, *roster.names):
        Store(link, owner, "").create()
    # Last, since sites use no other store until they have read it.
    write_status(link, Status(roster=roster.digest, report={"sites": roster.summary, "names": roster.names}))


class Server:
    """A running nats-server with its streams. On Linux it dies with the thread that created it.

    Its log is appended to ``hub.log`` in the directory, and with ``echo`` also printed.
    """

    def __init__(
        self, roster: Roster, identity: Identity, directory: Path, host: str, port: int, echo: bool = False
    ) -> None:
        self._log_path, self._echo = directory / "hub.log", echo
        program = find_server()
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if _is_full(directory):
            raise HubError(f"The disk of {directory} is full. Free some space, or pass another --directory.")
        with ExitStack() as stack:
            try:
                stack.enter_context(FileLock(directory / "lock", timeout=2, thread_local=False))
            except Timeout:
                raise HubError(f"Another hub uses {directory}. Stop it, or pass another --directory.") from None
            command = [program, "--config", str(write_configuration(roster, identity, directory, host, port))]
            local = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
            # nats-server 2.9 can crash on a request for a stream that is being created. So the streams are created on
            # a random port, which waiting sites do not know.
            with self._running([*command, "--addr", local, "--port", "-1"], replace(roster, host=local), identity):
                create_streams(self.link)
            stack.enter_context(self._running(command, replace(roster, host=local), identity))
            self.link.run(self.link.subscribe, "refused.>", self._log_forgery)
            self.link.spawn(self._watch_disk(directory))
            self._stack = stack.pop_all()

    def close(self) -> None:
        self._stack.close()

    def log(self, text: str) -> None:
        """Add a line of our own to the server's log."""
        self._append(f"[{os.getpid()}] {time.strftime('%Y/%m/%d %H:%M:%S')} {text}\n")

    @contextmanager
    def _running(self, command: list[str], roster: Roster, identity: Identity) -> Iterator[None]:
        """Inside, the server runs and ``link`` leads to it."""
        self._ready, self._last_line, self._port = threading.Event(), "", roster.port
        self.process = subprocess.Popen(
            command, stderr=subprocess.PIPE, errors="replace", start_new_session=True, preexec_fn=_die_with_parent()
        )
        self._reader = threading.Thread(target=self._copy_log, name="hub log", daemon=True)
        self._reader.start()
        try:
            self._await_start()
            self.link = Link(replace(roster, port=self._port), identity, START_SECONDS)
            with closing(self.link):
                yield
        finally:
            self._end_process()

    def _await_start(self) -> None:
        deadline = time.monotonic() + START_SECONDS
        while not self._ready.wait(0.05):
            if not self._reader.is_alive() or time.monotonic() > deadline:
                raise HubError(f"nats-server did not start: {self._last_line.strip()}. See {self._log_path}.")

    def _end_process(self) -> None:
        self.process.terminate()
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(5)
        self.process.kill()
        self.process.wait()
        self._reader.join()

    def _copy_log(self) -> None:
        assert self.process.stderr is not None
        with self.process.stderr as lines:
            for line in lines:
                self._last_line = line
                self._append(line)
                if "Listening for client connections on" in line:
                    self._port = int(line.rpartition(":")[2])
                if "Server is ready" in line:
                    self._ready.set()

    def _append(self, line: str) -> None:
        # The server would block if a full disk or a closed terminal stopped this thread.
        with suppress(OSError), self._log_path.open("a") as file:
            file.write(line)
        if self._echo and "[INF]" not in line:
            with suppress(OSError):
                print(line, end="", flush=True)

    async def _watch_disk(self, directory: Path) -> None:
        """Tell the sites of a full disk, on which nats-server 2.9 hangs silently. End it once there is space again."""
        while not _is_full(directory):
            await asyncio.sleep(0.5)
        self.log(f"[ERR] The disk of {directory} is full. Free some space.")
        while _is_full(directory):
            for name in self.link.roster.names:
                await self.link.post(name, "full")
            await asyncio.sleep(0.5)
        self.process.kill()

    async def _log_forgery(self, message: Msg) -> None:
        _, site, _, other, *_ = message.subject.split(".")
        self.log(f"[ERR] Refused a reply subject with which {site} would send under the name of {other}.")


def _is_full(directory: Path) -> bool:
    return shutil.disk_usage(directory).free < MIN_FREE_BYTES


def _die_with_parent() -> Callable[[], None] | None:
    """Return what a child must call so that it does not keep the port after its parent was killed."""
    prctl, parent = ctypes.CDLL(None).prctl if sys.platform == "linux" else None, os.getpid()
    if prctl is None:
        return None

    def arrange() -> None:
        prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            os._exit(1)

    return arrange
