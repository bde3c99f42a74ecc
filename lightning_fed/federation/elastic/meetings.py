"""Fault-tolerant sites gather small values, such as validation results, from all sites that are still running."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from lightning_fed.federation.elastic.network import PeerNetwork

POLL_SECONDS = 0.01
END_OF_ROUND = 2**62  # the Trainer step at which a round's communication counts as taking place


class Entry(NamedTuple):
    """What a site has entered in the store.

    Attributes:
        incarnation: of its process.
        position: its round and Trainer step.
        values: what it has contributed there, by the names of the meetings.
        earlier: the position and the values before, for sites that have yet to read them.
    """

    incarnation: int
    position: list[int]
    values: dict[str, Any]
    earlier: list[Any]

    def at(self, position: list[int]) -> dict[str, Any]:
        """The values at a position, if they are still known."""
        return self.values if position == self.position else self.earlier[1] if position == self.earlier[0] else {}


class Meetings:
    """A site waits for another one only while that is running and may still come to the same meeting.

    Args:
        network: of this site.
        ping_timeout: seconds in which a running site answers.

    Attributes:
        position: tells this site's round and Trainer step.
    """

    def __init__(self, network: PeerNetwork, ping_timeout: float) -> None:
        self.network, self.ping_timeout = network, ping_timeout
        self.position: Callable[[], tuple[int, int]] = lambda: (0, 0)
        self._entries = [network.store.value(f"meetings/{site}", read_entry) for site in range(network.num_ranks)]
        self._mine = Entry(network.incarnation, [-1, 0], {}, [[-1, 0], {}])
        self._silent: dict[int, Entry | None] = {}  # failed sites, and their last entries

    def advance(self, round: int, step: int) -> None:
        """Tell the others that this site will come to no meeting before a position."""
        if [round, step] > self._mine.position:
            earlier = [self._mine.position, self._mine.values] if self._mine.values else self._mine.earlier
            self._mine = Entry(self.network.incarnation, [round, step], {}, earlier)
            self._entries[self.network.rank].set(self._mine)

    def gather(self, name: str, value: Any) -> dict[int, Any]:
        """The values of the sites that come to this meeting, by site, in order."""
        self.advance(*self.position())
        position, values = self._mine.position, self._mine.values
        name = next(key for number in itertools.count() if (key := f"{name} {number}") not in values)
        values[name] = value
        self._entries[self.network.rank].set(self._mine)
        found, awaited = {self.network.rank: value}, {*range(self.network.num_ranks)} - {self.network.rank}
        next_ping = time.monotonic() + self.ping_timeout / 2
        while awaited:
            entries = {site: self._entries[site].get() for site in awaited}
            for site, entry in entries.items():
                if entry is not None and name in entry.at(position):
                    found[site] = entry.at(position)[name]
                if site in found or (site in self._silent and self._silent[site] == entry) or self._skips(entry):
                    awaited.remove(site)
            if awaited and time.monotonic() > next_ping:
                silent = awaited - self.network.ping(awaited, self.ping_timeout)
                self._silent |= {site: entries[site] for site in silent}
                next_ping = time.monotonic() + self.ping_timeout / 2
            elif awaited:
                time.sleep(POLL_SECONDS)
        return dict(sorted(found.items()))

    def _skips(self, entry: Entry | None) -> bool:
        """Whether a site is past this position, or at a meeting that this site has not come to."""
        if entry is None or entry.position < self._mine.position:
            return False
        return entry.position > self._mine.position or not entry.values.keys() <= self._mine.values.keys()


def read_entry(value: Any) -> Entry:
    """What the store holds.

    Raises:
        TypeError: if it is something else.
        ValueError: the same.
    """
    entry = Entry(*value)
    for (round, step), values in ((entry.position, entry.values), entry.earlier):
        if type(round) is not int or type(step) is not int or not isinstance(values, dict):
            raise TypeError("a malformed entry")
    return entry
