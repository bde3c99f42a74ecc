"""``lightning-fed status``: show which sites are connected to a hub."""

from __future__ import annotations

import argparse
import time
from contextlib import closing
from typing import TYPE_CHECKING

from lightning_fed.cli.hub_parser import HubParser, up_to

if TYPE_CHECKING:
    from lightning_fed.hub.status import Status

COLUMNS = ("site", "connected", "round", "last contact", "state", "certificate expires")


def main(arguments: list[str] | None = None) -> int:
    parser = HubParser("lightning-fed status", description="Show which sites are connected to a hub.")
    parser.add_argument("--roster", metavar="FILE", required=True, help="roster file")
    parser.add_argument("--identity", metavar="NAME", required=True, help="key and certificate of a site or the hub")
    parser.add_argument(
        "--timeout", type=up_to(3600), default=5, metavar="SECONDS", help="time for each answer (default: 5)"
    )
    return parser.run(_show, arguments)


def _show(settings: argparse.Namespace) -> None:
    from lightning_fed.hub.identity import expiry, read_identity
    from lightning_fed.hub.link import Link
    from lightning_fed.hub.membership import read_membership
    from lightning_fed.hub.roster import read_roster
    from lightning_fed.hub.status import probe, read_status, roster_difference

    roster, identity = read_roster(settings.roster), read_identity(settings.identity)
    if identity.certificate != roster.hub.certificate:
        read_membership(settings.roster, settings.identity)
    with closing(Link(roster, identity, settings.timeout)) as link:
        if difference := roster_difference(link):
            raise ValueError(difference)
        statuses = {name: read_status(link, name) for name in roster.names}
        running = [name for name, status in statuses.items() if status.session and not status.farewell]
        connected = probe(link, running, settings.timeout)
    rows = [list(COLUMNS)]
    for site in roster.sites:
        cells = _describe(statuses[site.name], site.name in connected, roster.digest)
        rows.append([site.name, *map(_printable, cells), f"{expiry(site.certificate):%Y-%m-%d}"])
    widths = [max(map(len, column)) for column in zip(*rows)]
    for row in rows:
        print("  ".join(cell.ljust(width) for cell, width in zip(row, widths)).rstrip())


def _describe(status: Status, is_connected: bool, digest: str) -> list[object]:
    if not status.session:
        return ["no", "-", "never", "-"]
    if status.roster != digest:
        state = "has another roster"
    elif not is_connected:
        state = status.outcome or "lost"
    elif (awaited := status.report.get("waiting_for")) and isinstance(awaited, list):
        state = f"waiting for {', '.join(map(str, awaited))}"
    else:
        state = status.report.get("state", "starting")
    contact = "now" if is_connected else _ago(max(time.time() - status.contact, 0))
    return ["yes" if is_connected else "no", status.report.get("round", "-"), contact, state]


def _ago(seconds: float) -> str:
    for unit, length in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit} ago"
    return f"{seconds:.0f} s ago"


def _printable(value: object) -> str:
    """Another site's text must not control the terminal."""
    return "".join(filter(str.isprintable, str(value)))[:100]
