"""The clock for deadlines between sites, which does not count an outage of the hub against them."""

from __future__ import annotations

import threading
import time

from lightning_fed.hub.connection import Connection

RECONNECT_SECONDS = 20.0  # by which two sites may differ in noticing an outage and reconnecting


class HubClock:
    """Stops while this site has no contact with the hub, and afterwards while the others may still have none.

    TCP doubles its retry interval, so the second pause is as long as the first, up to ``RECONNECT_SECONDS``.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection, self._lock = connection, threading.Lock()
        self._time, self._uptime = time.monotonic(), connection.uptime
        self._seconds = self._pause = 0.0

    def read(self) -> float:
        """Return the seconds counted so far. Call it often: it cannot tell when between two calls an outage was."""
        with self._lock:
            now, uptime = time.monotonic(), self._connection.uptime
            connected = uptime - self._uptime
            disconnected = now - self._time - connected
            pause = min(self._pause + disconnected, RECONNECT_SECONDS)
            self._seconds += max(connected - pause, 0)
            self._time, self._uptime, self._pause = now, uptime, max(pause - connected, 0)
            return self._seconds
