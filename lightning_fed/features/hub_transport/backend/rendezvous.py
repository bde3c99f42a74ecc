"""The sites of a roster agree on which of their processes take part in a run."""

from __future__ import annotations

import hashlib
import json
import secrets
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from lightning_fed.features.hub_transport.backend.frames import CLOSED, pack
from lightning_fed.features.sites.waiting import WaitReporter, names_of

if TYPE_CHECKING:
    from lightning_fed.hub.connection import Connection

START_CHANNEL = "group start"
POLL_SECONDS = 0.1


class Run(NamedTuple):
    """One start of all sites.

    Attributes:
        channel: of its messages; no other start has the same.
        sessions: the connection session of each other site.
    """

    channel: str
    sessions: dict[int, int]


class Greeting(NamedTuple):
    session: int
    nonce: str = ""
    channel: str = ""


def is_running(connection: Connection, site: int, session: int) -> bool:
    """Whether a session has neither been closed nor replaced."""
    return session == connection.session_of(site) != 0 and not connection.has_left(site)


def meet_sites(connection: Connection, timeout: float) -> Run:
    """Wait until all sites have started.

    Each sends a nonce, and then the hash of all nonces, which an earlier process cannot have sent.

    Raises:
        ConnectionError: naming the sites that have not started in time.
    """
    others = [site for site in range(len(connection.roster.sites)) if site != connection.site]
    nonce, channel = secrets.token_hex(8), ""
    heard: dict[int, Greeting] = {}
    answered: dict[int, tuple[int, str, str]] = {}
    with WaitReporter(connection.site, timeout, "start_timeout", connection.explain) as reporter:
        while True:
            sessions = {site: connection.session_of(site) for site in others}
            running = [site for site in others if is_running(connection, site, sessions[site])]
            heard = {site: each for site, each in heard.items() if site in running and each.session == sessions[site]}
            nonces = sorted([nonce, *(each.nonce for each in heard.values())])
            digest = hashlib.sha256(json.dumps(nonces).encode()).hexdigest()[:16]
            previous, channel = channel, f"group {digest}" if len(heard) == len(others) else ""
            for site in running:
                if previous not in ("", channel):  # that site may have completed the rendezvous
                    cause = b"A site has ended or restarted during start-up."
                    connection.send(site, previous, "end", pack(CLOSED, 0, [], cause))
                state = sessions[site], heard.get(site, Greeting(0)).nonce, channel
                if answered.get(site) != state:
                    answered[site] = state
                    connection.send(site, START_CHANNEL, "start", f"{nonce}/{channel}".encode())
            missing = [site for site in others if site not in heard or (channel and heard[site].channel != channel)]
            if not missing:
                return Run(channel, sessions)
            # A site that has been here may have given up on one that has not.
            missing = [site for site in missing if site not in answered] or missing
            if reporter.seconds > timeout:
                raise ConnectionError(
                    f"{names_of(missing)} did not start within start_timeout={timeout:g} s. "
                    f"{' '.join(dict.fromkeys(map(connection.explain, missing)))} Check that site's output, and that "
                    "all sites have the same on_peer_loss; or raise start_timeout."
                )
            reporter.update(missing)
            with suppress(TimeoutError):
                message = connection.receive(START_CHANNEL, POLL_SECONDS)
                theirs, _, proposed = message.payload.decode(errors="replace").partition("/")
                heard[message.sender] = Greeting(message.session, theirs, proposed)
