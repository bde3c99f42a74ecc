"""How launchers agree that a run without fault tolerance is over.

A site can crash after the programs of the others have ended, and it cannot resume without them.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from lightning_fed.hub.audit import AuditLog
from lightning_fed.hub.link import Link
from lightning_fed.hub.membership import STOPPED, Membership
from lightning_fed.hub.status import read_status, write_status

POLL_SECONDS = 0.5


class Completion:
    """A launcher's connection to the hub after its program has ended.

    Args:
        membership: of this site.
        run: the name of the last run that the program joined.
        sessions: each site's session in that run.
        timeout: seconds to wait for the hub, or for a silent site.
    """

    def __init__(self, membership: Membership, run: str, sessions: list[int], timeout: float) -> None:
        self._membership, self._run = membership, run
        self._sessions = dict(zip(membership.roster.names, sessions))
        self._link = Link(membership.roster, membership.identity, timeout)

    def close(self) -> None:
        self._link.close()

    def publish(self, has_succeeded: bool) -> bool:
        """Tell the other sites that the program has ended, which it cannot do itself if it was killed.

        Returns whether it has finished, rather than failed or stopped with all others.
        """
        membership = self._membership
        status = read_status(self._link, membership.name)
        if has_succeeded or status.session == self._sessions[membership.name]:  # else another launcher may be running
            status.farewell = "FINISHED" if has_succeeded else "FAILED"
            status.completed = self._run
            size = write_status(self._link, status)
            AuditLog(membership.identity.path).record(membership.roster.hub.name, "status", size)
        return status.outcome != STOPPED and has_succeeded

    def await_restart(self, say: Callable[[str], None]) -> bool:
        """Wait until all sites have completed the run, and return False; or until one restarts, and return True."""
        pending, announced = [*self._sessions], list[str]()
        latest, heard_at = 0.0, self._link.uptime
        while True:
            statuses = {name: read_status(self._link, name) for name in pending}
            if not (pending := [name for name in pending if statuses[name].completed != self._run]):
                return False
            if restarted := [name for name in pending if statuses[name].session > self._sessions[name]]:
                say(f"{', '.join(restarted)} has restarted and needs this site to resume")
                return True
            if (contact := max(statuses[name].contact for name in pending)) != latest:
                latest, heard_at = contact, self._link.uptime
            elif self._link.uptime - heard_at > self._link.timeout:
                say(f"{', '.join(pending)} did not return within --start-timeout {self._link.timeout:g}")
                return False
            if pending != announced:
                announced = pending
                say(f"waiting for {', '.join(pending)} to finish")
            time.sleep(POLL_SECONDS)
