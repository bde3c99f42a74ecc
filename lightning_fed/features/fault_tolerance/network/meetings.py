"""Fault-tolerant sites gather small values, such as validation results, from all sites that are still running."""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from lightning_fed.features.fault_tolerance.network.transport import Network

POLL_SECONDS, MAX_POLL_SECONDS = 0.01, 0.5
END_OF_ROUND = 2**62  # the Trainer step at which a round's communication counts as taking place
END_OF_FIT = END_OF_ROUND - 1  # so nobody waits there for a site that goes on to communicate

Outcome = tuple[list[int], list[tuple[int, Any]]]  # a meeting's position, and each site with its value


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

    def __init__(self, network: Network, ping_timeout: float) -> None:
        self.network, self.ping_timeout = network, ping_timeout
        self.position: Callable[[], tuple[int, int]] = lambda: (0, 0)
        self._entries = [
            network.store.value(f"meetings/{site}", read_entry, owner=site) for site in range(network.num_ranks)
        ]
        self._mine = Entry(network.incarnation, [-1, 0], {}, [[-1, 0], {}])
        self._silent: dict[int, Entry | None] = {}  # failed sites, and their last entries
        self._outcomes: dict[str, Outcome] = {}  # the newest known, by meeting

    def advance(self, round: int, step: int) -> None:
        """Tell the others that this site will come to no meeting before a position."""
        if [round, step] > self._mine.position:
            earlier = [self._mine.position, self._mine.values] if self._mine.values else self._mine.earlier
            self._mine = Entry(self.network.incarnation, [round, step], {}, earlier)
            self._entries[self.network.rank].set(self._mine)

    def gather(self, name: str, value: Any, *, among: Iterable[int] | None = None) -> dict[int, Any]:
        """The values of the sites that come to this meeting, by site, in order; a late site may see more of them."""
        return self._collect(self._enter(name, value), among, math.inf)

    def agree(
        self, name: str, value: Any, *, among: Iterable[int] | None = None, timeout: float = math.inf
    ) -> dict[int, Any]:
        """As :meth:`gather`, but all get what the first to finish has seen; nothing if a later meeting replaced it."""
        self.advance(*self.position())
        store, position = self.network.store, self._mine.position
        key = self._enter(name, store.seal(f"{name} {position}", value))
        found = self._collect(key, among, timeout)
        mine = position, [(site, found[site]) for site in self._unseal(name, (position, [*found.items()]))]
        shared, known = store.value(f"outcomes/{key}", partial(self._read_outcome, name)), self._outcomes.get(key)
        while known is None or known[0] < position:
            known = self._outcomes[key] = shared.compare_set(known, mine)
        return self._unseal(name, known) if known[0] == position else {}

    def failed_sites(self) -> dict[int, int]:
        """The round in which each site was when it was last found silent."""
        return {site: entry.position[0] for site, entry in self._silent.items() if entry is not None}

    def await_return(self, sites: Iterable[int], timeout: float) -> None:
        """Wait until failed sites have been restarted or revoked, or have moved on."""
        awaited = self._silent.keys() & sites
        start = self.network.clock()
        with self.network.waiting(timeout, "start_timeout") as report:
            while self.network.clock() - start < timeout:
                admitted = itertools.filterfalse(self.network.is_revoked, awaited)
                if not (awaited := {site for site in admitted if self._entries[site].get() == self._silent[site]}):
                    return
                report(awaited)
                time.sleep(MAX_POLL_SECONDS)

    def _enter(self, name: str, value: Any) -> str:
        """Publish this site's value; returns the name with a number that is unique at this position."""
        self.advance(*self.position())
        values = self._mine.values
        name = next(key for number in itertools.count() if (key := f"{name} {number}") not in values)
        values[name] = value
        self._entries[self.network.rank].set(self._mine)
        return name

    def _collect(self, name: str, among: Iterable[int] | None, timeout: float) -> dict[int, Any]:
        position, found = self._mine.position, {self.network.rank: self._mine.values[name]}
        awaited = set(range(self.network.num_ranks) if among is None else among) - found.keys()
        next_ping = time.monotonic() + self.ping_timeout / 2
        start = self.network.clock()
        with self.network.waiting(timeout, "start_timeout") as report:
            while awaited:
                entries = {site: self._entries[site].get() for site in awaited}
                for site, entry in entries.items():
                    if entry is not None and name in entry.at(position):
                        found[site] = entry.at(position)[name]
                    if site in found or (site in self._silent and self._silent[site] == entry) or self._skips(entry):
                        awaited.remove(site)
                report(awaited)
                if (waited := self.network.clock() - start) > timeout:
                    self._silent |= {site: entries[site] for site in awaited}
                elif awaited and time.monotonic() > next_ping:
                    silent = awaited - self.network.ping(awaited, self.ping_timeout)
                    self._silent |= {site: entries[site] for site in silent}
                    next_ping = time.monotonic() + self.ping_timeout / 2
                elif awaited:
                    time.sleep(min(POLL_SECONDS + waited / 20, MAX_POLL_SECONDS))
        return dict(sorted(found.items()))

    def _unseal(self, name: str, outcome: Outcome) -> dict[int, Any]:
        """The values that are really those of their sites."""
        (position, pairs), values = outcome, {}
        for site, sealed in pairs:
            with suppress(TypeError, ValueError):
                values[site] = self.network.store.unseal(site, f"{name} {position}", sealed)
        return values

    def _read_outcome(self, name: str, value: Any) -> Outcome:
        """What the store holds; raises a TypeError or ValueError if it is something else."""
        (round, step), pairs = value
        outcome = [round, step], pairs
        if not all(type(number) is int for number in (round, step, *dict(pairs))):
            raise TypeError("a malformed outcome")
        if not pairs or len(self._unseal(name, outcome)) < len(pairs):
            raise ValueError("an outcome with values that the sites have not reported")
        return outcome

    def _skips(self, entry: Entry | None) -> bool:
        """Whether a site has ended its fit earlier, is past this position, or is at another meeting."""
        if entry is None or entry.position < self._mine.position:
            return entry is not None and entry.position[1] == END_OF_FIT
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
