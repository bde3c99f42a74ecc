"""What ranks that share their data tell the leader at the end of a training epoch."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from lightning_fed.features.fault_tolerance.network.events import PeerEvents
from lightning_fed.features.fault_tolerance.network.links import Received
from lightning_fed.features.fault_tolerance.network.survivors import Survivors
from lightning_fed.federation.clients.logs import LogEntry, Logs


class EpochReport(NamedTuple):
    """A rank's logs, without torchmetrics objects, and named numbers that should be equal on all ranks."""

    epoch: int
    logs: Logs
    common: dict[str, float]


class EpochReports:
    """One rank's side; ``events`` must not have started yet."""

    def __init__(self, events: PeerEvents, survivors: Survivors) -> None:
        self._events, self._survivors = events, survivors
        self._arrived: list[EpochReport] = []
        self._newest: dict[int, int] = {}  # the epoch of each rank's last report
        events.on("logs", self._receive)

    def gather(self, mine: EpochReport, awaited: Collection[int] = ()) -> list[EpochReport]:
        """On the leader, the others' new reports up to this epoch; elsewhere none.

        The leader waits up to a ping timeout for the ``awaited`` ranks, unless their previous report is missing too.
        """
        if not self._survivors.is_leader:
            plain = {name: entry.to_plain() for name, entry in mine.logs.items() if entry.value is not None}
            header = {"kind": "logs", "epoch": mine.epoch, "entries": plain, "common": mine.common}
            self._events.network.note(self._survivors.leader, header)
            return []
        previous = mine.epoch - 1
        self._events.wait_for(
            lambda: previous not in [self._newest.setdefault(rank, previous) for rank in awaited],
            self._survivors.ping_timeout,
        )
        with self._events.changed:
            due = [report for report in self._arrived if report.epoch <= mine.epoch]
            self._arrived = [report for report in self._arrived if report.epoch > mine.epoch]
        return due

    def _receive(self, message: Received) -> None:
        header = message.header
        logs = {name: LogEntry.from_plain(plain) for name, plain in header["entries"].items()}
        report = EpochReport(int(header["epoch"]), logs, {name: float(x) for name, x in header["common"].items()})
        self._arrived.append(report)
        self._newest[message.sender] = report.epoch
