"""The configuration of nats-server for a roster.

Sites publish to ``mail.<sender>.<receiver>.<purpose>`` and ``store.<owner>.>``. Permissions alone would not protect
these: NATS does not check a request's reply subject, so a site could have the server publish under any name. Each site
therefore has its own account, which only the subjects with its name can leave.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from lightning_fed.hub.delivery import window_bytes
from lightning_fed.hub.identity import Identity
from lightning_fed.hub.roster import Roster
from lightning_fed.hub.store import MAX_VALUE_BYTES, SHARED


def write_configuration(roster: Roster, identity: Identity, directory: Path, host: str, port: int) -> Path:
    """Write ``nats.conf`` and the certificates that it trusts, and return its path."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    trusted, path = directory / "trusted.pem", directory / "nats.conf"
    trusted.write_text("".join(member.certificate for member in (roster.hub, *roster.sites)))
    accounts = {_account(name): _site_account(roster, name) for name in roster.names}
    settings = {
        "host": host,
        "port": port,
        "max_payload": 2 * MAX_VALUE_BYTES,  # values are read in base64
        "max_pending": max(2**26, 4 * len(roster.sites) * window_bytes(len(roster.sites))),
        "write_deadline": "60s",
        "ping_interval": "30s",
        "ping_max": 4,
        "jetstream": {"store_dir": str(directory)},
        "tls": {
            "cert_file": str(identity.certificate_file),
            "key_file": str(identity.key_file),
            "ca_file": str(trusted),
            "verify_and_map": True,
            "timeout": 10,
        },
        "accounts": {_account(roster.hub.name): _hub_account(roster), **accounts},
    }
    lines = [f"{key}: {json.dumps(value, indent=2, ensure_ascii=False)}\n" for key, value in settings.items()]
    path.write_text("".join(lines), encoding="utf-8")
    return path


def forbidden_subjects(roster: Roster, name: str) -> list[str]:
    """Where the hub sees a site's attempts to publish under another name through a reply subject."""
    others = [other for other in (roster.hub.name, *roster.names) if other != name]
    return [f"from.{name}.{root}.{other}.>" for root in ("mail", "store") for other in others]


def _account(name: str) -> str:
    return f"lightning-fed-{name}"


def _hub_account(roster: Roster) -> dict[str, Any]:
    sites = [_account(name) for name in roster.names]
    services = ("store.>", "$JS.API.STREAM.MSG.GET.*", "$JS.API.STREAM.PURGE.*")
    return {
        "jetstream": "enabled",
        "users": [{"user": roster.hub.name}],
        "exports": [
            *({"service": subject, "accounts": sites} for subject in services),
            {"stream": f"mail.{roster.hub.name}.*.probe", "accounts": sites},
        ],
        "imports": [
            {"stream": {"account": _account(name), "subject": subject}, "prefix": f"from.{name}"}
            for name in roster.names
            for subject in ("mail.>", "store.>")
        ],
    }


def _site_account(roster: Roster, name: str) -> dict[str, Any]:
    hub, others = _account(roster.hub.name), [other for other in roster.names if other != name]
    operations = ("MSG.GET.*", f"PURGE.{SHARED}", f"PURGE.{name}")
    services = {f"api.STREAM.{operation}": f"$JS.API.STREAM.{operation}" for operation in operations}
    services |= {f"store.{owner}.>": f"store.{owner}.>" for owner in (SHARED, name)}
    permissions = {
        "publish": {"allow": [f"mail.{name}.*.*", "_INBOX.>", *services]},
        "subscribe": {"allow": [f"mail.*.{name}.*", "_INBOX.>"]},
    }
    return {
        "users": [{"user": name, "permissions": permissions}],
        "exports": [
            *({"stream": f"mail.{name}.{other}.*", "accounts": [_account(other)]} for other in others),
            *({"stream": subject, "accounts": [hub]} for subject in ("mail.>", "store.>")),
        ],
        "imports": [
            *({"stream": {"account": _account(other), "subject": f"mail.{other}.{name}.*"}} for other in others),
            {"stream": {"account": hub, "subject": f"mail.{roster.hub.name}.{name}.probe"}},
            *({"service": {"account": hub, "subject": remote}, "to": local} for local, remote in services.items()),
        ],
    }
