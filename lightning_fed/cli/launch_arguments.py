"""The command line of ``lightning-fed launch``."""

from __future__ import annotations

import argparse
import math

from lightning_fed.cli.hub_parser import HubParser
from lightning_fed.features.sites.sizes import parse_sites
from lightning_fed.hub.membership import read_membership

# After a signal that asks ranks to end, as torchrun waits.
SECONDS_TO_END = 30.0
LAST_PORT = 65535


def parse(argv: list[str]) -> argparse.Namespace:
    """Read the command line; ends the program with a message if it makes no sense."""
    parser = HubParser("lightning-fed launch", description="Launch fault-tolerant ranks.")
    size = parser.add_mutually_exclusive_group(required=True)
    size.add_argument("--ranks", type=int, help="total number of ranks on all machines; 0 hosts only the store")
    size.add_argument("--sites", metavar="N,N,...", help="number of ranks of each site, for data='own'")
    size.add_argument("--roster", metavar="FILE", help="roster of sites that connect to a hub, for data='own'")
    parser.add_argument("--identity", metavar="NAME", help="this site's key and certificate, without the extension")
    parser.add_argument("--site", type=int, help="number of this site, from 0")
    parser.add_argument("--restarts", type=int, default=0, help="maximum restarts per rank after a crash (default: 0)")
    parser.add_argument("--port", type=int, default=0, help="port of the store hosted here (default: any free port)")
    parser.add_argument("--ranks-of-this-machine", metavar="FIRST-LAST", help="ranks to start here (default: all)")
    parser.add_argument("--store", type=_address, metavar="HOST:PORT", help="address of a store hosted elsewhere")
    parser.add_argument("--listen", metavar="ADDRESS", help="only address of the store hosted here, such as a VPN's")
    parser.add_argument(
        "--start-timeout",
        type=float,
        metavar="SECONDS",
        help="time to reach --store (default: 60); with --roster and --restarts, time that a finished site waits for "
        "a crashed one (default: 600)",
    )
    parser.add_argument(
        "--grace-period",
        type=float,
        default=SECONDS_TO_END,
        metavar="SECONDS",
        help=f"time that ranks have to save and exit after SIGTERM or SIGINT (default: {SECONDS_TO_END:g})",
    )
    parser.add_argument("command", nargs="*", metavar="-- COMMAND", help="command that each rank runs")
    settings = parser.parse_args(argv)
    if settings.start_timeout is None:
        settings.start_timeout = 60.0 if settings.roster is None else 600.0
    if not (0 < settings.start_timeout < math.inf and 0 <= settings.grace_period < math.inf):
        parser.error("--start-timeout must be positive, --grace-period must not be negative, and both must be finite")
    if not 0 <= settings.port <= LAST_PORT:
        parser.error(f"--port {settings.port} must be from 0 to {LAST_PORT}")
    if settings.roster is not None or settings.identity is not None:
        _read_roster(parser, settings)
    if settings.store is not None and settings.listen is not None:
        parser.error("--listen is for the machine that hosts the store, and --store for the others")
    if (settings.sites is None) != (settings.site is None) or (settings.sites and settings.ranks_of_this_machine):
        parser.error("give either --sites and --site, or --ranks and optionally --ranks-of-this-machine")
    try:
        settings.sites = () if settings.sites is None else parse_sites(settings.sites)
    except ValueError as error:
        parser.error(f"--sites {error}")
    settings.ranks = sum(settings.sites) or settings.ranks
    if settings.ranks < 0 or settings.restarts < 0:
        parser.error("--ranks and --restarts must not be negative")
    if bool(settings.command) != bool(settings.ranks):
        parser.error("a command is needed after --, except with --ranks 0, which runs none")
    settings.of_this_machine = range(settings.ranks)
    if settings.sites:
        if not 0 <= settings.site < len(settings.sites):
            parser.error(f"--site {settings.site} must be from 0 to {len(settings.sites) - 1}")
        settings.of_this_machine = range(sum(settings.sites[: settings.site]), sum(settings.sites[: settings.site + 1]))
    elif settings.ranks_of_this_machine is not None:
        try:
            first, last = map(int, settings.ranks_of_this_machine.split("-"))
        except ValueError:
            parser.error(f"--ranks-of-this-machine {settings.ranks_of_this_machine} is not of the form FIRST-LAST")
        settings.of_this_machine = range(first, last + 1)
        count = len(settings.of_this_machine)
        if not count or last >= settings.ranks or settings.ranks % count or first % count:
            parser.error(
                f"ranks {first} to {last} of {settings.ranks}: each machine must have the same number of ranks; "
                "sites of unequal size use --sites"
            )
    return settings


def _read_roster(parser: argparse.ArgumentParser, settings: argparse.Namespace) -> None:
    """Set ``membership``, and the values of ``--sites`` and ``--site`` that follow from it."""
    if settings.roster is None or settings.identity is None:
        parser.error("--roster and --identity must be given together")
    for name in ("site", "store", "listen", "port", "ranks_of_this_machine"):
        if getattr(settings, name) != parser.get_default(name):
            parser.error(f"--{name.replace('_', '-')} is for direct connections; remove it when using --roster")
    try:
        membership = settings.membership = read_membership(settings.roster, settings.identity)
    except (ImportError, ValueError) as error:
        parser.error(str(error))
    settings.sites, settings.site = ",".join(str(site.ranks) for site in membership.roster.sites), membership.site


def _address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    if not (host and port.isdecimal() and 0 < int(port) <= LAST_PORT):
        raise argparse.ArgumentTypeError(f"{text!r} is not of the form HOST:PORT, with a port from 1 to {LAST_PORT}")
    return host.strip("[]"), int(port)
