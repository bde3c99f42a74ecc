"""Decides which run on a hub a process belongs to, and deletes the keys of runs that are over.

The hub's store outlives programs. One key lists those that have not ended, with each site's latest process. A new
process joins the oldest program that still runs and that its site has not finished, or else starts a new one.
"""

from __future__ import annotations

import atexit
import itertools
import json
import os
import secrets
from contextlib import suppress
from functools import cache
from typing import NamedTuple

from lightning_fed.features.fault_tolerance.network.through_hub.clock import RECONNECT_SECONDS
from lightning_fed.federation.launch.environment import is_ending_normally
from lightning_fed.hub.connection import Connection
from lightning_fed.hub.errors import HubError

KEY = "programs"
RUNNING, FINISHED, FAILED = "running", "finished", "failed"  # a killed process stays listed as running


class Process(NamedTuple):
    """A site's latest process in a program; ``restarts`` is its launcher's count."""

    session: int
    restarts: int
    state: str


Programs = dict[str, dict[int, Process]]


@cache
def program_of(connection: Connection) -> HubProgram:
    """Join a program, until this process ends."""
    program = HubProgram(connection, int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")))
    atexit.register(lambda: program.leave(is_ending_normally()))
    return program


class HubProgram:
    """The program of this process. Its ``name`` is never used again, and is the prefix of all its keys."""

    def __init__(self, connection: Connection, restarts: int) -> None:
        self._connection, self._fits = connection, itertools.count()
        self._process = Process(connection.session, restarts, RUNNING)
        while True:
            programs, revision = self._read()
            self.name, dead = self._choose(programs)
            programs.setdefault(self.name, {})[connection.site] = self._process
            if self._write(programs, revision, dead):
                return

    def next_fit(self) -> str:
        """A name for one more fit, the same at all sites."""
        return f"{self.name}/{next(self._fits)}"

    def leave(self, has_finished: bool) -> None:
        """The last site deletes the keys, unless a failed one may yet return to learn that the others have finished."""
        connection, state = self._connection, FINISHED if has_finished else FAILED
        if not has_finished:
            connection.timeout = min(connection.timeout, 2)
        with suppress(HubError):  # then the next program deletes them
            while True:
                programs, revision = self._read()
                processes = programs.get(self.name, {})
                if processes.get(connection.site) == self._process:
                    processes[connection.site] = self._process._replace(state=state)
                is_over = all(process.state == state for process in processes.values())
                if self._write(programs, revision, [self.name] if is_over else []):
                    return

    def _choose(self, programs: Programs) -> tuple[str, list[str]]:
        """Return the program to join, and those that were found dead."""
        dead: list[str] = []
        for name, processes in programs.items():
            before = processes.get(self._connection.site)
            was_restarted = before is not None and self._process.restarts > before.restarts
            finished = {site for site, process in processes.items() if process.state == FINISHED}
            if was_restarted and finished:
                return name, dead
            if self._connection.site not in finished:
                if self._is_running(processes):
                    return name, dead
                dead.append(name)
        return f"run-{secrets.token_hex(8)}", dead

    def _is_running(self, processes: dict[int, Process]) -> bool:
        """Whether one of the processes answers. A silent one may be reconnecting, unless it has a successor."""
        connection = self._connection
        sessions = {site: process.session for site, process in processes.items() if process.state == RUNNING}
        deadline = connection.uptime + RECONNECT_SECONDS
        while sessions := {site: each for site, each in sessions.items() if connection.session_of(site) <= each}:
            start = connection.uptime
            answered = connection.ping(sessions, 0.5)
            answered |= {site for site in sessions if connection.uptime - start > connection.silence(site)}
            if any(connection.session_of(site) == sessions[site] for site in answered):
                return True
            if connection.uptime > deadline:
                break
        return False

    def _read(self) -> tuple[Programs, int]:
        entry = self._connection.store.entry(KEY)
        programs = {
            name: {int(site): Process(*process) for site, process in processes.items()}
            for name, processes in json.loads(entry.value or "{}").items()
        }
        return programs, entry.revision

    def _write(self, programs: Programs, revision: int, ended: list[str]) -> bool:
        """Replace the list unless another site has changed it, and then delete the ended programs' keys."""
        remaining = {name: processes for name, processes in programs.items() if name not in ended}
        if not self._connection.store.compare_and_set(KEY, json.dumps(remaining).encode(), revision):
            return False
        for name in ended:
            self._connection.store.clear(name)
        return True
