"""Keeps the hub's server running, and in agreement with the roster file."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path
from typing import NoReturn

from lightning_fed.hub.identity import Identity, has_expired, require_unexpired
from lightning_fed.hub.roster import Roster, join_address, read_roster
from lightning_fed.hub.server import Server

POLL_SECONDS = 0.5


def check_hub_identity(roster: Roster, identity: Identity) -> None:
    """Raise ValueError unless the identity is that of the roster's hub, and valid."""
    if identity.certificate != roster.hub.certificate:
        raise ValueError(
            f"{identity.certificate_file} is not the hub's certificate in {roster.path}. Pass the hub's --identity."
        )
    require_unexpired(identity.name, identity.certificate)


def supervise(roster: Roster, identity: Identity, directory: Path, host: str, port: int) -> NoReturn:
    """Run the server, and restart it when it dies or the admitted sites change.

    A restart loses no message, and makes every site present its certificate again.
    """
    while True:
        expired = _expired(roster)
        with closing(Server(roster, identity, directory, host, port, echo=True)) as server:
            server.log(f"The hub listens on {join_address(host, port)} for {roster.summary}.")
            for name in expired:
                server.log(f"[WRN] The certificate of {name} has expired, so it cannot connect.")
            roster = _await_change(server, roster, identity, expired)


def _await_change(server: Server, roster: Roster, identity: Identity, expired: list[str]) -> Roster:
    previous, problem = roster, ""
    while server.process.poll() is None and _expired(roster) == expired:
        time.sleep(POLL_SECONDS)
        try:
            check_hub_identity(current := read_roster(roster.path), identity)
        except ValueError as error:
            if problem != (problem := str(error)):
                server.log(f"[ERR] The previous roster stays in force. {problem}")
            continue
        if current.digest == previous.digest != roster.digest:  # read twice, as a half-written file would revoke sites
            revoked = [site.name for site in roster.sites if site.name not in current.names]
            server.log(f"The roster has changed. Revoked: {', '.join(revoked) or 'none'}.")
            return current
        previous, problem = current, ""
    if server.process.returncode is not None:
        server.log(f"[WRN] nats-server ended with code {server.process.returncode} and is restarted.")
    return roster


def _expired(roster: Roster) -> list[str]:
    return [site.name for site in roster.sites if has_expired(site.certificate)]
