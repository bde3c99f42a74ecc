"""Which site of which roster this process is. Importing it needs only the standard library."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lightning_fed.hub.errors import require_extra
from lightning_fed.hub.variables import IDENTITY_VARIABLE, ROSTER_VARIABLE

if TYPE_CHECKING:
    from lightning_fed.hub.identity import Identity
    from lightning_fed.hub.roster import Roster

RUN_FILE_VARIABLE = "LIGHTNING_FED_RUN_FILE"  # in which the launcher finds the run that its site has joined
STOPPED = "stopped"  # the state of a site whose fit was ended by SIGTERM


@dataclass(frozen=True)
class Membership:
    """A site's place in a roster. Its connection publishes ``status`` for ``lightning-fed status``."""

    roster: Roster
    identity: Identity
    site: int
    status: dict[str, Any] = field(default_factory=dict, compare=False)

    @property
    def name(self) -> str:
        return self.identity.name

    def environment(self) -> dict[str, str]:
        """The variables that give another process this membership."""
        return {ROSTER_VARIABLE: str(self.roster.path), IDENTITY_VARIABLE: str(self.identity.path)}


def read_membership(roster_path: str | Path, identity_path: str | Path) -> Membership:
    """Read a roster and an identity. Raises ValueError unless the identity is valid and listed."""
    require_extra()
    from lightning_fed.hub.identity import read_identity, require_unexpired
    from lightning_fed.hub.roster import read_roster

    roster, identity = read_roster(roster_path), read_identity(identity_path)
    site = roster.index(identity.name)
    if roster.sites[site].certificate != identity.certificate:
        raise ValueError(
            f"{roster.path} lists another certificate for {identity.name} than {identity.certificate_file}. Pass the "
            "listed identity, or update the roster at the hub and all sites."
        )
    for member in (roster.sites[site], roster.hub):
        require_unexpired(member.name, member.certificate)
    return Membership(roster, identity, site)


_read_once = cache(read_membership)


def current_membership() -> Membership | None:
    """The membership that the launcher gave this process, or None without a hub."""
    roster, identity = os.environ.get(ROSTER_VARIABLE), os.environ.get(IDENTITY_VARIABLE)
    if roster and identity:
        return _read_once(roster, identity)
    if roster or identity:
        raise ValueError(f"Set both {ROSTER_VARIABLE} and {IDENTITY_VARIABLE}, or neither.")
    return None


def site_name(index: int) -> str:
    """A site's name in the roster, or ``site 3`` without one."""
    membership = current_membership()
    names = membership.roster.names if membership else []
    return names[index] if 0 <= index < len(names) else f"site {index}"


def report_status(**fields: Any) -> None:
    """Update what ``lightning-fed status`` shows of this site. Has no effect without a connection."""
    if membership := current_membership():
        membership.status.update(fields)
