"""Tells a site's operator which round it is in and which sites it has been waiting for."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Iterable

from lightning_fed.federation.exchange.waiting import activity
from lightning_fed.hub.membership import report_status, site_name

FIRST_REPORT_SECONDS = 10.0
REPORT_SECONDS = 60.0
ROUND_REPORT_SECONDS = 5.0  # some algorithms have a round per step


def say(site: int, text: str) -> None:
    """Print a line under a site's name."""
    print(f"{site_name(site)}: {text}\n", end="", file=sys.stderr, flush=True)


def names_of(sites: Iterable[int]) -> str:
    return ", ".join(map(site_name, sorted({*sites})))


def report_round(site: int, round: int) -> None:
    """Publish that a round starts, and print it unless another was printed just now."""
    report_status(round=round, state="training")
    if activity.round is None or time.monotonic() - activity.round_printed_at >= ROUND_REPORT_SECONDS:
        activity.round_printed_at = time.monotonic()
        say(site, f"round {round}")
    activity.round = round


def timeout_message(sites: Iterable[int], timeout: float) -> str:
    return (
        f"{names_of(sites)} did not answer within timeout={timeout:g} s{_in_round()}. Check that site's output and "
        "connection, or raise the strategy's timeout if it is only slow."
    )


def _in_round() -> str:
    return "" if activity.round is None else f" in round {activity.round}"


class WaitReporter:
    """A context for one wait. If the wait is long, it prints the awaited sites and publishes them to the hub.

    Args:
        site: the one that waits.
        timeout: the seconds after which the caller gives up.
        setting: the name of that timeout.
        explain: returns a sentence about an awaited site's connection.
    """

    def __init__(
        self, site: int, timeout: float, setting: str = "timeout", explain: Callable[[int], str] | None = None
    ) -> None:
        self._site, self._explain = site, explain
        self._limit = f" ({setting}={timeout:g} s)" if math.isfinite(timeout) else ""
        self._first = self._next = min(FIRST_REPORT_SECONDS, timeout / 2)
        self.start = time.monotonic()

    def __enter__(self) -> WaitReporter:
        return self

    def __exit__(self, *_: object) -> None:
        if self._next > self._first:
            report_status(waiting_for=[])

    @property
    def seconds(self) -> float:
        return time.monotonic() - self.start

    def update(self, awaited: Iterable[int]) -> None:
        """Call about once a second, or more often."""
        if (seconds := self.seconds) < self._first or not (sites := sorted({*awaited})):
            return
        report_status(waiting_for=[*map(site_name, sites)])
        if seconds >= self._next:
            self._next = seconds + min(seconds, REPORT_SECONDS)
            details = dict.fromkeys(map(self._explain, sites)) if self._explain else {}
            line = f"waiting for {names_of(sites)}{_in_round()}, {seconds:.0f} s so far{self._limit}."
            say(self._site, " ".join([line, *details]).strip())
