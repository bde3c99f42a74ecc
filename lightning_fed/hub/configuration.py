"""The configuration of nats-server for a roster.

Sites publish to ``mail.<sender>.<receiver>.<purpose>`` and ``store.<owner>.>``. Permissions alone would not protect
these: NATS does not check a request's reply subject, so a site could have the server publish under any name. Each site
therefore has its own account, which only the subjects with its name can leave, and the server prefixes them with
``from.<sender>``. Replies under other names end at ``refused.<site>.>`` in the hub's account, where they are logged.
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
        # Each stream has its own limit. By default, the server would reserve them all from the free disk space.
        "jetstream": {"store_dir": str(directory), "max_file_store": 2**40, "max_memory_store": 2**26},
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


def _account(name: str) -> str:
    return f"lightning-fed-{name}"


def _import_from(name: str, subject: str) -> dict[str, Any]:
    return {"stream": {"account": _account(name), "subject": subject}, "prefix": f"from.{name}"}


def _hub_account(roster: Roster) -> dict[str, Any]:
    sites = [_account(name) for name in roster.names]
    services = ("store.>", "refused.>", "$JS.API.STREAM.MSG.GET.*", "$JS.API.STREAM.PURGE.*")
    return {
        "jetstream": "enabled",
        "users": [{"user": roster.hub.name}],
        "exports": [
            *({"service": subject, "accounts": sites} for subject in services),
            {"stream": f"mail.{roster.hub.name}.*.*", "accounts": sites},
        ],
        "imports": [_import_from(name, subject) for name in roster.names for subject in ("mail.>", "store.>")],
    }


def _site_account(roster: Roster, name: str) -> dict[str, Any]:
    hub, others = _account(roster.hub.name), [other for other in roster.names if other != name]
    operations = [f"MSG.GET.{owner}" for owner in (SHARED, roster.hub.name, *roster.names)]
    operations += [f"PURGE.{owner}" for owner in (SHARED, name)]
    services = {f"api.STREAM.{operation}": f"$JS.API.STREAM.{operation}" for operation in operations}
    services |= {f"store.{owner}.>": f"store.{owner}.>" for owner in (SHARED, name)}
    permissions = {
        "publish": {"allow": [f"mail.{name}.*.*", "_INBOX.>", *services]},
        "subscribe": {"allow": [f"from.*.mail.*.{name}.*", f"mail.{name}.{name}.*", "_INBOX.>"]},
    }
    foreign = [f"{root}.{other}.>" for root in ("mail", "store") for other in (roster.hub.name, *others)]
    services |= {subject: f"refused.{name}.{subject}" for subject in foreign}
    return {
        "users": [{"user": name, "permissions": permissions}],
        "exports": [
            *({"stream": f"mail.{name}.{other}.*", "accounts": [_account(other)]} for other in others),
            *({"stream": subject, "accounts": [hub]} for subject in ("mail.>", "store.>")),
        ],
        "imports": [
            *(_import_from(other, f"mail.{other}.{name}.*") for other in others),
            _import_from(roster.hub.name, f"mail.{roster.hub.name}.{name}.*"),
            *({"service": {"account": hub, "subject": remote}, "to": local} for local, remote in services.items()),
        ],
    }
