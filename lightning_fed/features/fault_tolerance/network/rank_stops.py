"""Ranks other than the leader whose own code has ended their fit. They still answer pings, but send no update."""

from __future__ import annotations

from lightning_fed.features.fault_tolerance.network.events import PeerEvents
from lightning_fed.features.fault_tolerance.network.links import Received


class RankStops:
    """A stop names its place, since the notice may overtake the rank's last update or reach a rank that lags."""

    def __init__(self, events: PeerEvents) -> None:
        self._network, self._places = events.network, dict[int, tuple[int, int]]()
        events.on("stopped", self._receive)

    def announce(self, rounds: int, epochs: int) -> None:
        """This rank stops after so many rounds and epochs."""
        for rank in sorted(self._network.others):
            self._network.note(rank, {"kind": "stopped", "rounds": rounds, "epochs": epochs})

    def _receive(self, message: Received) -> None:
        self._places = self._places | {message.sender: (int(message.header["rounds"]), int(message.header["epochs"]))}

    def before_round(self, round: int) -> set[int]:
        """The ranks that do not finish this round."""
        return {rank for rank, (rounds, _) in self._places.items() if rounds <= round}

    def before_epoch(self, epoch: int) -> set[int]:
        """The ranks that do not begin this epoch."""
        return {rank for rank, (_, epochs) in self._places.items() if epochs <= epoch}
