"""The public list of a federation's hub and sites."""

from __future__ import annotations

import hashlib
import json
import re
from dataclasses import astuple, dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

import yaml

from lightning_fed.hub.identity import check_name, parse_certificate


@dataclass(frozen=True)
class Member:
    """A site or the hub, with its certificate as PEM text."""

    name: str
    certificate: str = field(repr=False)
    ranks: int = 1


@dataclass(frozen=True)
class Roster:
    """The hub and the sites. A site's index is its position in ``sites``."""

    path: Path
    host: str
    port: int
    hub: Member
    sites: tuple[Member, ...]

    @property
    def address(self) -> str:
        return join_address(self.host, self.port)

    @property
    def names(self) -> list[str]:
        return [site.name for site in self.sites]

    @property
    def summary(self) -> str:
        return ", ".join(site.name + (f" ({site.ranks} ranks)" if site.ranks > 1 else "") for site in self.sites)

    @cached_property
    def digest(self) -> str:
        """A checksum of the members. It omits the address, since sites may reach the hub by different routes."""
        return hashlib.sha256(json.dumps([astuple(member) for member in (self.hub, *self.sites)]).encode()).hexdigest()

    def index(self, name: str) -> int:
        """Return a site's index, or raise ValueError."""
        if name not in self.names:
            raise ValueError(
                f"{name} is not a site in {self.path}, which lists {', '.join(self.names)}. Pass a listed identity, "
                "or have the site added to the roster."
            )
        return self.names.index(name)


def join_address(host: str, port: int) -> str:
    """Return ``host:port``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def read_roster(path: str | Path) -> Roster:
    """Read and check a roster. Every problem raises a ValueError that names the file."""
    path = Path(path).expanduser().absolute()
    try:
        with path.open("rb") as file:
            return _parse(yaml.load(file, _Loader), path)
    except OSError as error:
        raise ValueError(f"Cannot read the roster {path}: {error.strerror}.") from None
    except (yaml.YAMLError, RecursionError) as error:
        raise ValueError(f"The roster {path} is not valid YAML: {' '.join(str(error).split())}") from None
    except ValueError as error:
        raise ValueError(f"In the roster {path}, {error}") from None


class _Loader(yaml.BaseLoader):
    """Reads scalars as text, so that a site may be called ``no``, and rejects repeated keys."""

    def construct_mapping(self, node: Any, deep: bool = False) -> Any:
        mapping = super().construct_mapping(node, deep)
        keys = [key.value for key, _ in node.value]
        if len(keys) > len(mapping):
            key = next(key for key in keys if keys.count(key) > 1)
            raise ValueError(f"the entry at line {node.start_mark.line + 1} has the key {key!r} twice. Remove one.")
        return mapping


def _parse(content: Any, path: Path) -> Roster:
    _check_keys(content, "the top level", ("hub", "sites"))
    _check_keys(content["hub"], "the hub", ("address", "certificate"))
    address = content["hub"]["address"]
    match = re.fullmatch(r"([\w.-]+|\[[\da-fA-F:.]+\]):(\d{1,5})", address) if isinstance(address, str) else None
    if not match or not 0 < int(match[2]) < 2**16:
        raise ValueError(f"the hub's address must have the form host:port, got {address!r}.")
    hub = Member(*_certificate(content["hub"]["certificate"], "the hub", path.parent))
    if not isinstance(content["sites"], list) or not content["sites"]:
        raise ValueError("sites must be a list of entries such as `- {name: north, certificate: north.crt}`.")
    sites: dict[str, Member] = {}
    for number, entry in enumerate(content["sites"], 1):
        _check_keys(entry, f"entry {number} of sites", ("name", "certificate"), ("ranks",))
        name, ranks = check_name(entry["name"]), entry.get("ranks", "1")
        if name in sites or name == hub.name:
            raise ValueError(f"{name} is a duplicate name. The hub and each site need their own name and identity.")
        if not isinstance(ranks, str) or not re.fullmatch(r"[1-9][0-9]{0,3}", ranks):
            raise ValueError(f"the ranks of {name} must be an integer from 1 to 9999, got {ranks!r}.")
        owner, certificate = _certificate(entry["certificate"], name, path.parent)
        if owner != name:
            raise ValueError(f"the certificate of {name} was made for {owner}. Correct the name or the certificate.")
        sites[name] = Member(name, certificate, int(ranks))
    return Roster(path, match[1].strip("[]"), int(match[2]), hub, tuple(sites.values()))


def _check_keys(entry: Any, what: str, required: tuple[str, ...], optional: tuple[str, ...] = ()) -> None:
    if not isinstance(entry, dict):
        raise ValueError(f"{what} must be a mapping with the keys {' and '.join(required)}.")
    if unknown := [key for key in entry if key not in required + optional]:
        raise ValueError(f"{what} has the unknown key {unknown[0]!r}. Its keys are {', '.join(required + optional)}.")
    if missing := [key for key in required if key not in entry]:
        raise ValueError(f"{what} lacks the key {missing[0]!r}.")


def _certificate(value: Any, owner: str, folder: Path) -> tuple[str, str]:
    what = f"the certificate of {owner}"
    if not isinstance(value, str) or not value:
        raise ValueError(f"{what} must be a file name or PEM text.")
    try:
        return parse_certificate(value.encode() if "-----" in value else (folder / value).read_bytes(), what)
    except OSError as error:
        raise ValueError(f"{what} cannot be read from {folder / value}: {error.strerror}.") from None
