"""Finds out which directly connected sites a rank is waiting for, which gloo does not tell."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Sequence
from contextlib import suppress

import torch.distributed as dist

from lightning_fed.features.sites.waiting import WaitReporter
from lightning_fed.federation.exchange.waiting import activity

BEAT_SECONDS = 0.5
SILENT_SECONDS = 3.0


class Heartbeats:
    """During a Trainer call, a thread publishes in the store whether this rank is blocked.

    A blocked rank is waiting for those that are not blocked or have fallen silent.

    Args:
        rank: this one.
        site_of: the site of each rank.
        store: common to all ranks, with keys of this call only.
        timeout: the strategy's, in seconds.

    Attributes:
        awaited: the sites that were missing in the latest long wait.
    """

    def __init__(self, rank: int, site_of: Sequence[int], store: dist.Store, timeout: float) -> None:
        self.rank, self.site_of, self.store, self.timeout = rank, site_of, store, timeout
        self.awaited: list[int] = []
        self._keys = [f"lightning_fed/heartbeat/{other}" for other in range(len(site_of))]
        self._last: dict[int, tuple[bytes, float]] = {}  # each rank's beat, and when it was first seen
        self._read_at = 0.0
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run, name="heartbeats", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._is_over.set()
        self._thread.join(SILENT_SECONDS)

    def await_silent(self) -> list[int]:
        """After a lost connection, the sites whose heartbeat has stopped."""
        deadline = time.monotonic() + 2 * SILENT_SECONDS
        while not (sites := self._silent()) and self._thread.is_alive() and time.monotonic() < deadline:
            time.sleep(BEAT_SECONDS)
        return sites

    def _silent(self) -> list[int]:
        return [self.site_of[rank] for rank, (_, at) in [*self._last.items()] if self._read_at - at > SILENT_SECONDS]

    def _run(self) -> None:
        site, reporter = self.site_of[self.rank], None
        with suppress(RuntimeError):  # the store has ended with its host
            store = self.store.clone()  # a client serves one call at a time
            for key in self._keys:
                store.compare_set(key, "", "busy")  # reading a missing key would block
            for beat in itertools.count():
                since = activity.blocked_since
                store.set(self._keys[self.rank], f"{beat} {'blocked' if since or activity.has_failed else 'busy'}")
                busy = self._read(store)
                if since is not None and since == activity.blocked_since:
                    if reporter is None or reporter.start != since:
                        reporter, self.awaited = WaitReporter(site, self.timeout), []
                        reporter.start = since
                    self.awaited = [*busy, *self._silent()] or self.awaited
                    if self.rank == self.site_of.index(site):
                        reporter.update(self.awaited)
                if self._is_over.wait(BEAT_SECONDS):
                    return

    def _read(self, store: dist.Store) -> list[int]:
        """Note the beats of all ranks, and return the sites with a rank that is not blocked."""
        beats, now = store.multi_get(self._keys), time.monotonic()
        for rank, beat in enumerate(beats):
            if rank not in self._last or self._last[rank][0] != beat:
                self._last[rank] = beat, now
        self._read_at = now
        return [site for site, beat in zip(self.site_of, beats) if not beat.endswith(b"blocked")]
