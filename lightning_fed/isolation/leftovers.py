"""Remembers the shared values that single clients have left, for as long as the fit does not change them again."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from lightning_fed.isolation.places import FILE, is_inside
from lightning_fed.module_state.shared_values import Name

REMEMBERED_CLIENTS = 8


class Leftover(NamedTuple):
    """A shared value after one client has passed a segment or a boundary alone.

    Attributes:
        payload: that value; see ``Place.dump``.
        checksums: of the value and its entries after all clients have passed it.
        writers: those clients.
    """

    payload: bytes
    checksums: dict[Name, Any]
    writers: Collection[int]

    def is_current(self, checksums: Mapping[Name, Any]) -> bool:
        return all(checksums.get(name) == checksum for name, checksum in self.checksums.items())


class Leftovers:
    """Those of the clients that were checked last."""

    def __init__(self) -> None:
        self._of: dict[int, dict[Name, Leftover]] = {}

    def __bool__(self) -> bool:
        return bool(self._of)

    @property
    def files(self) -> list[Name]:
        """Those among the values. A forked process would otherwise look only at files that it has written."""
        return [name for leftovers in self._of.values() for name in leftovers if name[0] == FILE]

    def update(
        self, writers: Collection[int], checksums: Mapping[Name, Any], values: Mapping[int, Mapping[Name, bytes | None]]
    ) -> None:
        """A segment or a boundary is over.

        Args:
            writers: the clients that have had a part in it.
            checksums: of the shared values now.
            values: by client, those that it has left otherwise when it trained alone.
        """
        kept = {
            client: {name: each for name, each in leftovers.items() if each.is_current(checksums)}
            for client, leftovers in self._of.items()
        }
        for client, payloads in values.items():
            leftovers = kept[client] = kept.pop(client, {})
            for name, payload in payloads.items():
                if payload is not None:
                    inner = {each: checksums[each] for each in checksums if each == name or is_inside(each, name)}
                    leftovers[name] = Leftover(payload, inner, writers)
        self._of = dict([(client, leftovers) for client, leftovers in kept.items() if leftovers][-REMEMBERED_CLIENTS:])

    def of(self, client: int) -> dict[Name, Leftover]:
        """What a client would find without the others: its own values, or any that it had no part in."""
        foreign = {name: each for of in self._of.values() for name, each in of.items() if client not in each.writers}
        return foreign | self._of.get(client, {})
