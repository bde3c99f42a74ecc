"""``lightning-fed identity``: create the key and certificate of a site or a hub."""

from __future__ import annotations

import argparse

from lightning_fed.cli.hub_parser import HubParser, up_to


def main(arguments: list[str] | None = None) -> int:
    parser = HubParser("lightning-fed identity", description="Create the key and certificate of a site or a hub.")
    parser.add_argument("name", metavar="NAME", help="such as north or keys/north; writes NAME.key and NAME.crt")
    parser.add_argument("--days", type=up_to(36500), default=730, help="validity of the certificate (default: 730)")
    return parser.run(_create, arguments)


def _create(settings: argparse.Namespace) -> None:
    from lightning_fed.hub.identity import create_identity, expiry, fingerprint

    identity = create_identity(settings.name, settings.days)
    print(f"Private key, which stays on this machine: {identity.key_file}")
    print(
        f"Certificate for the roster, valid until {expiry(identity.certificate):%Y-%m-%d}: {identity.certificate_file}"
    )
    print(f"SHA-256 fingerprint: {fingerprint(identity.certificate)}")
