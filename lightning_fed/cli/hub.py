"""``lightning-fed hub``: run the NATS server through which sites communicate."""

from __future__ import annotations

import argparse
import signal
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

from lightning_fed.cli.hub_parser import HubParser, up_to


def main(arguments: list[str] | None = None) -> int:
    parser = HubParser("lightning-fed hub", description="Run the hub through which sites communicate.")
    parser.add_argument("roster", metavar="ROSTER", help="roster file; changes take effect while the hub runs")
    parser.add_argument("--identity", metavar="NAME", help="the hub's key and certificate (default: beside the roster)")
    parser.add_argument("--port", type=up_to(65535), help="port to listen on (default: that of the roster's address)")
    parser.add_argument(
        "--listen", metavar="ADDRESS", help="address to listen on (default: all, unless the roster's is loopback)"
    )
    parser.add_argument(
        "--directory", type=Path, help="for the configuration, storage and log (default: hub-data beside the roster)"
    )
    own = parser.add_argument_group("for your own NATS server").add_mutually_exclusive_group()
    own.add_argument("--write-config", action="store_true", help="only write nats.conf into the directory")
    own.add_argument("--create-streams", action="store_true", help="only create the streams on the running server")
    return parser.run(_run, arguments)


def _run(settings: argparse.Namespace) -> None:
    from lightning_fed.hub.configuration import write_configuration
    from lightning_fed.hub.identity import read_identity
    from lightning_fed.hub.link import Link
    from lightning_fed.hub.roster import read_roster
    from lightning_fed.hub.server import create_streams
    from lightning_fed.hub.supervisor import check_hub_identity, supervise

    roster = read_roster(settings.roster)
    identity = read_identity(settings.identity or roster.path.with_name(roster.hub.name))
    check_hub_identity(roster, identity)
    directory = (settings.directory or roster.path.with_name("hub-data")).absolute()
    port = settings.port or roster.port
    is_loopback = roster.host in ("localhost", "::1") or roster.host.startswith("127.")
    host = settings.listen or (roster.host if is_loopback else "0.0.0.0")
    if settings.write_config:
        path = write_configuration(roster, identity, directory, host, port)
        print(f"Wrote {path}. Start nats-server with it, then repeat this command with --create-streams instead.")
    elif settings.create_streams:
        target = replace(roster, host=settings.listen or roster.host, port=port)
        with closing(Link(target, identity, timeout=10)) as link:
            create_streams(link)
        print(f"The hub at {target.address} is ready for {roster.summary}.")
    else:
        previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
        try:
            with suppress(KeyboardInterrupt):
                supervise(roster, identity, directory, host, port)
        finally:
            signal.signal(signal.SIGTERM, previous)
