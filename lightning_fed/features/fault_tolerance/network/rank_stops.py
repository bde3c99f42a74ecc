"""Ranks that have ended their fit or an epoch early. They still answer pings, but send no update."""

from __future__ import annotations

from lightning_fed.features.fault_tolerance.network.events import PeerEvents
from lightning_fed.features.fault_tolerance.network.links import Received


class RankStops:
    """A stop names its place, since the notice may overtake the rank's last update or reach a rank that lags.

    Attributes:
        interrupted: the rounds within which another rank has ended an epoch.
    """

    def __init__(self, events: PeerEvents) -> None:
        self._network, self._places = events.network, dict[int, tuple[int, int]]()
        self.interrupted: set[int] = set()
        events.on("stopped", self._receive)
        events.on("interrupted", lambda message: self.interrupted.add(int(message.header["round"])))

    def announce(self, rounds: int, epochs: int) -> None:
        """This rank stops after so many rounds and epochs."""
        self._tell_others(kind="stopped", rounds=rounds, epochs=epochs)

    def interrupt(self, round: int) -> None:
        """This rank ends an epoch within a round, and may then wait for the others' metrics."""
        self._tell_others(kind="interrupted", round=round)

    def _tell_others(self, **header: int | str) -> None:
        for rank in sorted(self._network.others):
            self._network.note(rank, header)

    def _receive(self, message: Received) -> None:
        self._places = self._places | {message.sender: (int(message.header["rounds"]), int(message.header["epochs"]))}

    def before_round(self, round: int) -> set[int]:
        """The ranks that do not finish this round."""
        return {rank for rank, (rounds, _) in self._places.items() if rounds <= round}

    def before_epoch(self, epoch: int) -> set[int]:
        """The ranks that do not begin this epoch."""
        return {rank for rank, (_, epochs) in self._places.items() if epochs <= epoch}
