"""The ranks of a federation in which they may die: each speaks for itself, and one of the living leads."""

from __future__ import annotations

import hashlib
import time
import warnings
from typing import Any, NoReturn

import torch
from torch import nn

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.logs import LogEntry, Logs
from lightning_fed.federation.clients.values import strided_parts
from lightning_fed.federation.elastic.events import PeerEvents
from lightning_fed.federation.elastic.leaders_model import LeadersModel
from lightning_fed.federation.elastic.network import PeerNetwork, Received
from lightning_fed.federation.elastic.secret import MOST_COUNT, SECRET_VARIABLE, integer, secret_of_run
from lightning_fed.federation.elastic.store import STORE_VARIABLE, is_loopback, next_fit_name, store_address
from lightning_fed.federation.elastic.survivors import Survivors
from lightning_fed.federation.exchange.ranks import Ranks

# How long ranks wait at first for those that start more slowly, and how often they look.
START_TIMEOUT = 60.0
LOOK_INTERVAL = 0.02


class Peers:
    """What one rank has of the others: the wires, the thread that listens, and who is alive.

    Args:
        rank: this one.
        num_ranks: how many there are.
        ping_timeout: seconds in which a living rank answers.
        message_timeout: seconds that a message may take.

    Attributes:
        model: for gossip, see there.

    Raises:
        RuntimeError: if there is no store that outlives the ranks.
    """

    def __init__(self, rank: int, num_ranks: int, ping_timeout: float, message_timeout: float) -> None:
        address = store_address()
        if address is None:
            raise RuntimeError(
                "on_peer_loss='drop' needs a store that outlives every rank, but this launcher provides none. Start "
                "with `lightning-fed launch`, with torchrun, or with plain `python` (start_method='popen'), or set "
                f"{STORE_VARIABLE} to the host:port of a store."
            )
        if not (secret_of_run() or is_loopback(address[0])):
            rank_zero_warn(
                f"Anyone who can reach {address[0]}:{address[1]} can take part in this run. To authenticate peers, "
                f"set {SECRET_VARIABLE} on all machines (docs/guides/security.md)."
            )
        self.network = PeerNetwork(
            *address,
            rank=rank,
            num_ranks=num_ranks,
            prefix=f"lightning_fed/{next_fit_name(*address, rank)}",
            send_timeout=message_timeout,
        )
        self.events = PeerEvents(self.network)
        self.survivors = Survivors(self.network, ping_timeout)
        self.model = LeadersModel(self.network, self.events, self.survivors)
        self._refusal = self.network.store.value("refusal", str.strip)  # empty once ranks train
        self._was_stopped = False
        self.events.on("stop", lambda message: self._stop())
        self._logs: list[Logs] = []
        self.events.on("logs", self._on_logs)

    @property
    def has_returned(self) -> bool:
        """Whether this process takes the place of one that has died."""
        return self.network.incarnation > 1

    @property
    def is_stopped(self) -> bool:
        """Whether the leader has ended the fit, early or while this rank lagged behind."""
        return self._was_stopped or self.survivors.is_over

    def require_equal_start(self, module: nn.Module) -> None:
        """Refuse a module that other ranks have initialized otherwise.

        Raises:
            ValueError: naming the way out.
        """
        digest = hashlib.sha256()
        for name, tensor in module.state_dict().items():
            digest.update(name.encode())
            for part in strided_parts(tensor) if isinstance(tensor, torch.Tensor) else ():
                digest.update(part.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().tobytes())
        mine = digest.hexdigest()
        start = self.network.store.value("start", lambda digest: bytes.fromhex(digest).hex())
        if start.compare_set(None, mine) != mine:
            self.refuse(
                f"rank {self.network.rank} has a different initial model from the first rank. Call "
                "seed_everything(...) before creating the module, and use the same ckpt_path on all ranks."
            )

    def require_equal_round(self, round: int) -> None:
        """Refuse to begin in another round than the others, who would wait for each other.

        Raises:
            ValueError: naming the way out.
        """
        first = self.network.store.value("first round", integer(0, MOST_COUNT)).compare_set(None, round)
        if first != round:
            self.refuse(
                f"rank {self.network.rank} would begin in round {round}, but another rank in round {first}, which can "
                "happen after a fit was stopped early. Use a new Trainer and strategy, and the same ckpt_path on all "
                "ranks."
            )

    def refuse(self, why: str) -> NoReturn:
        """Raise a ValueError here and, unless they train already, on all others: else they would go on alone."""
        self._refusal.compare_set(None, why)
        raise ValueError(why)

    def start(self) -> None:
        """Listen, and give slower ranks time to start; once a fit.

        Raises:
            ValueError: if one of them has refused the fit.
        """
        self.events.start()
        if not self.has_returned:
            self._await_others()
        if why := self._refusal.compare_set(None, ""):
            raise ValueError(why)

    def _await_others(self) -> None:
        store, deadline = self.network.store, time.monotonic() + START_TIMEOUT
        store.add("started", 1)
        while (started := store.add("started", 0)) < self.network.num_ranks and not self._refusal.get():
            if time.monotonic() > deadline:
                # Said by each of them: rank 0 may be the one that is missing.
                warnings.warn(
                    f"Only {started} of {self.network.num_ranks} ranks have started. Continuing without the others.",
                    stacklevel=2,
                )
                return
            time.sleep(LOOK_INTERVAL)

    def gather_logs(self, mine: Logs) -> list[Logs]:
        """What ranks have logged, on the leader; of the others as much as has arrived by now, without any waiting.

        What comes late is in the next round's. torchmetrics objects stay on their rank.
        """
        if not self.survivors.is_leader:
            plain = {name: entry.to_plain() for name, entry in mine.items() if entry.value is not None}
            self.network.note(self.survivors.leader, {"kind": "logs", "entries": plain})
            return [mine]
        with self.events.changed:
            arrived, self._logs = self._logs, []
        return [mine, *arrived]

    def _on_logs(self, message: Received) -> None:
        entries = message.header["entries"].items()
        self._logs.append({name: LogEntry.from_plain(plain) for name, plain in entries})

    def stop(self) -> None:
        """Tell all ranks to end their fit with the round in which they are."""
        for rank in range(self.network.num_ranks):
            if rank != self.network.rank:
                self.network.note(rank, {"kind": "stop"})

    def _stop(self) -> None:
        self._was_stopped = True

    def close(self) -> None:
        """Deliver what can be delivered soon, and end."""
        self.survivors.finish()
        if self.events.is_alive():
            self.events.stop()
        self.network.flush(self.survivors.ping_timeout)
        self.network.close()


class ElasticRanks(Ranks):
    """See :class:`~lightning_fed.federation.exchange.ranks.Ranks`.

    Attributes:
        peers: the other ranks, during a fit; else None.
    """

    is_elastic = True

    def __init__(self, global_rank: int, world_size: int, device: torch.device) -> None:
        super().__init__(global_rank, world_size, device)
        self.peers: Peers | None = None
        self._leads = global_rank == 0  # and who has led a fit also evaluates after it

    @property
    def is_global_zero(self) -> bool:
        if self.peers is not None:
            self._leads = self.peers.survivors.is_leader
        return self._leads

    def gather_plain(self, value: Any) -> list[Any]:
        return [value]

    def gather_files(self, contents: dict[str, Any]) -> dict[str, Any]:
        return contents

    def gather_logs(self, logs: Logs) -> list[Logs]:
        return [logs]

    def gather_training_logs(self, logs: Logs) -> list[Logs]:
        return [logs] if self.peers is None else self.peers.gather_logs(logs)

    def part(self) -> None:
        """The fit is over."""
        self._leads = self.is_global_zero
        peers, self.peers = self.peers, None
        if peers is not None:
            peers.close()
