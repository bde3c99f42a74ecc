"""After a fault-tolerant fit, sites stay in contact to combine the results of ``validate`` and ``test``.

A program may make such a call at some sites only. So each call begins with a rendezvous, which waits for a site only
while its process runs and has not begun another fit, and at most for a timeout.
"""

from __future__ import annotations

import os
from collections import Counter
from contextlib import suppress
from typing import Any

from lightning_fed.features.fault_tolerance.network.meetings import Meetings
from lightning_fed.features.fault_tolerance.network.transport import Network

RENDEZVOUS, RESULTS, END = range(3)  # the steps of a call

_open: dict[int, Evaluations] = {}  # by process id, since a fork inherits it


class Evaluations:
    """One site's side of the calls that follow a fit, with any Trainer. Without the store, it evaluates alone."""

    def __init__(self, network: Network, ping_timeout: float) -> None:
        self.network, self._meetings = network, Meetings(network, ping_timeout)
        self._calls = 0
        self._sites: set[int] = set()  # that take part in the current call

    def begin(self, method: str, timeout: float) -> None:
        """Find the sites that make the same call. If their methods differ, the one that fewer have called is first."""
        self._sites = set()
        with suppress(RuntimeError):
            while not self._sites:
                self._calls += 1
                self._meetings.advance(self._calls, RENDEZVOUS)
                methods = self._meetings.agree("method", method, timeout=timeout)
                if self.network.rank not in methods:  # the others have gone on without this site
                    break
                counts = Counter(methods.values())
                if method == min(counts, key=lambda each: (counts[each], each != "validate")):
                    self._sites = {site for site in methods if methods[site] == method}
            self._meetings.advance(self._calls, RESULTS)

    def gather(self, name: str, value: Any) -> dict[int, Any]:
        """The values of the sites that take part and are still running, by site."""
        if len(self._sites) > 1:
            with suppress(RuntimeError):
                return self._meetings.agree(name, value, among=self._sites)
        return {self.network.rank: value}

    def end(self, has_failed: bool) -> None:
        """Wait until the others have read the results, since this site's launcher may host the store."""
        with suppress(RuntimeError):
            self._meetings.advance(self._calls, END)
            if not has_failed:
                self._meetings.gather("end", None, among=self._sites)
        self._sites = set()


def open_evaluations(network: Network, ping_timeout: float) -> None:
    """Keep a network until the next fit or the end of the process."""
    _open[os.getpid()] = Evaluations(network, ping_timeout)


def current_evaluations() -> Evaluations | None:
    """Those that follow this process's latest fault-tolerant fit, if there was one."""
    return _open.get(os.getpid())


def close_evaluations() -> None:
    """Stop answering the sites that wait for this one to evaluate."""
    if (evaluations := _open.pop(os.getpid(), None)) is not None:
        evaluations.network.close()
