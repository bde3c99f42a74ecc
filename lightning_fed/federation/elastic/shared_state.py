"""The algorithm's shared state, for a rank that has missed rounds: a server's optimizer cannot replay them."""

from __future__ import annotations

import time
from functools import partial
from typing import Any

import torch

from lightning_fed.federation.elastic.events import PeerEvents
from lightning_fed.federation.elastic.network import PeerNetwork, Received
from lightning_fed.federation.elastic.secret import MOST_COUNT, integer
from lightning_fed.federation.elastic.survivors import Survivors
from lightning_fed.federation.exchange.ranks import decode, encode


class SharedState:
    """Each rank offers the state with which its current round began.

    Args:
        network: of this rank.
        events: of this rank, not started yet.
        survivors: as this rank knows them.
    """

    def __init__(self, network: PeerNetwork, events: PeerEvents, survivors: Survivors) -> None:
        self.network, self.events, self.survivors = network, events, survivors
        read = partial(network.store.value, read=integer(0, MOST_COUNT))
        self._rounds = [read(f"offered round/{rank}") for rank in range(network.num_ranks)]
        self._offered: tuple[int, torch.Tensor] | None = None
        self._received: tuple[int, torch.Tensor] | None = None
        events.on("state?", self._on_request)
        events.on("state", self._on_state)

    def offer(self, round: int, state: dict[str, Any]) -> None:
        """Keep a copy of the state at the start of a round."""
        self._offered = round, torch.frombuffer(bytearray(encode(state)), dtype=torch.uint8)
        self._rounds[self.network.rank].set(round)

    def rounds_of_others(self) -> dict[int, int]:
        """The round whose state each other rank offers; 0 if it has not started."""
        return {rank: offered.get() or 0 for rank, offered in enumerate(self._rounds) if rank != self.network.rank}

    def fetch(self, after: int) -> tuple[int, dict[str, Any]] | None:
        """The newest round that a running rank offers, and its state; None if that is not later than ``after``."""
        rounds = self.rounds_of_others()
        for rank in sorted((rank for rank in rounds if rounds[rank] > after), key=lambda rank: -rounds[rank]):
            if received := self._ask(rank):
                return received[0], decode(received[1].numpy().tobytes())
        return None

    def _ask(self, rank: int) -> tuple[int, torch.Tensor] | None:
        if not self.events.is_alive():
            self.events.start_early()
        deadline = time.monotonic() + self.network.connect_timeout + self.network.send_timeout
        self._received = None
        self.network.note(rank, {"kind": "state?"})
        while time.monotonic() < deadline and self.network.ping([rank], self.survivors.ping_timeout):
            if self.events.wait_for(lambda: self._received is not None, self.survivors.ping_timeout):
                break
        received, self._received = self._received, None
        return received

    def _on_request(self, message: Received) -> None:
        if self._offered is not None:
            round, state = self._offered
            self.network.send(message.sender, {"kind": "state", "round": round}, [state])

    def _on_state(self, message: Received) -> None:
        (state,) = message.tensors
        self._received = integer(0, MOST_COUNT)(message.header["round"]), state
