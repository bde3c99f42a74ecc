"""The exchange of ranks that may fail, stop or come back.

Nobody waits for everybody. In gossip a rank waits for its neighbours, as long as they answer pings, and two ranks agree
in the store whether their exchange has taken place, so the mixing matrix stays symmetric and doubly stochastic on those
that are running. The leader computes a server's average. A rank that was away finds that rounds have passed without it,
and skips its local work until it meets the others again.

A *step* is ``(round, number of the communication in the round)``, by which ranks tell late messages from new ones.
"""

from __future__ import annotations

import warnings
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from functools import reduce
from operator import attrgetter
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_fed.features.fault_tolerance.network.average import Average, ElasticServer
from lightning_fed.features.fault_tolerance.network.links import are_counts
from lightning_fed.features.fault_tolerance.network.mail import PairRecord, PeerMail, Step
from lightning_fed.features.fault_tolerance.network.network import Received
from lightning_fed.features.fault_tolerance.network.peers import Peers
from lightning_fed.federation.exchange.exchange import CACHED_MATRICES, Exchange, SharedMessages
from lightning_fed.federation.exchange.mixing import MixingPlan, columns_per_block
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.federation.plan.virtual_clock import VirtualClock
from lightning_fed.module_state.precision import state_dtype
from lightning_fed.topology.mixing_matrix import Entries, Matrix, entries_of, with_diagonal


class ElasticExchange(Exchange):
    """Clients over fault-tolerant ranks.

    ``sum`` and ``gather_rows`` know this rank's clients only. ``sent_bytes`` is exact for them; of the others it holds
    what they should have sent, which the leader corrects whenever it evaluates.

    Args:
        layout: which host has which clients.
        peers: of this rank.

    Attributes:
        has_missed_rounds: this round's communication has returned the average of a later round.
    """

    def __init__(self, layout: Layout, peers: Peers) -> None:
        super().__init__(layout, peers.network.rank)
        self.peers = peers
        self.mail = PeerMail(peers)
        self.network, self.events, self.survivors = peers.network, peers.events, peers.survivors
        self._server = ElasticServer(self.mail, self._send)
        self._step: Step = (-1, 0)
        self._evaluation: Step = (-1, 0)
        self._excluded: frozenset[int] = frozenset()
        self._pairs: dict[int, PairRecord] = {}
        self._remote: list[Tensor] = []
        self.has_missed_rounds = False
        self._site_sums: dict[int, Received] = {}  # the newest of each site
        self._num_sums = 0
        self._flushed: dict[int, Any] = {}  # the number of the last flush that each site has answered
        self._realised: OrderedDict[tuple[Any, ...], tuple[Matrix, Matrix]] = OrderedDict()
        for kind, handler in (
            ("rows", self.mail.keep),
            ("sum", self.mail.keep),
            ("site sum", self._keep_site_sum),
            ("flush", self._answer_flush),
            ("flushed", lambda message: self._flushed.update({message.sender: message.header["number"]})),
            ("settled", self.mail.heard),
            ("alive", self.mail.heard),
        ):
            self.events.on(kind, handler)

    # ------------------------------------------------------------------------------------------------------- rounds

    def begin_round(self, round: int, excluded: Iterable[int]) -> None:
        """The communication of a round begins.

        Args:
            round: its number.
            excluded: clients of this rank whose rows nobody should see; gossip gives them their neighbours' mean.
        """
        self._step = self._evaluation = (round, 0)
        self.mail.round = round
        self._excluded, self.has_missed_rounds = frozenset(excluded), False

    def takes_part(self, round: int) -> bool:
        """Whether the others have not finished a round without this rank."""
        return self._server.held((round, 0)) is None and all(
            pair.newest_step() < (round, 0) for pair in self._pairs.values()
        )

    def synchronous_ranks(self) -> set[int]:
        """The running ranks that end a round together with this one; none if the algorithm has its own protocol."""
        with self.events.changed:
            return self.network.others - self.mail.suspects - self.mail.cut_off if self._step[1] else set()

    def keep_time(self, clock: VirtualClock | None, seed: int) -> None:
        if clock is not None:
            raise ValueError(
                "A virtual clock is not supported with on_peer_loss='drop', which detects failures in real time. "
                "Remove the clock, or use on_peer_loss='raise'."
            )

    def sum(self, tensor: Tensor) -> Tensor:
        """Of this rank alone."""
        return tensor

    def gather_rows(self, values_C: np.ndarray) -> np.ndarray:
        """The numbers of this rank's clients; NaN for the others."""
        values_N = np.full(self.layout.num_clients, np.nan)
        values_N[self.clients.start : self.clients.stop] = values_C
        return values_N

    def share(self, messages_CB: Tensor, support_NN: Matrix) -> SharedMessages:
        """Not supported: who misses one packed message can never again follow the sender's state."""
        raise ValueError(
            "Compressed messages do not support fault tolerance. Remove the compressor, or use on_peer_loss='raise'."
        )

    def pair_(self, rows_CP: Tensor, pairs: Sequence[tuple[int, int]], a: float = 0.5) -> None:
        """Not supported: only :meth:`mix_` settles with the other rank whether an exchange has taken place."""
        raise ValueError(
            "Pairwise exchange does not support fault tolerance. Call mix_ instead, or use on_peer_loss='raise'."
        )

    # ------------------------------------------------------------------------------------------------------- gossip

    @torch.no_grad()
    def mix_(self, rows_CP: Tensor, weights_NN: Matrix) -> None:
        """One gossip step with the running neighbours; the weight of the others goes to the client itself."""
        plan = self._plan(weights_NN, rows_CP)
        arrived = self._swap(rows_CP, plan)
        lost = frozenset((plan.send.keys() | plan.receive.keys()) - arrived.keys())
        excluded = self._excluded.union(*(message.header["excluded"] for message in arrived.values()))
        remote: dict[int, Tensor] = {}
        for message in arrived.values():
            if message.tensors:
                remote.update(zip(message.header["clients"], message.tensors[0]))
        realised = self._realise(weights_NN, lost, excluded)
        needed = self._plan(realised, rows_CP).columns
        self._remote = [remote[client] for client in needed if client not in self.clients]
        super().mix_(rows_CP, realised)
        self._remote = []

    def _mix(self, rows_CP: Tensor, plan: MixingPlan) -> None:
        step = columns_per_block(rows_CP)
        for start in range(0, rows_CP.shape[1], step):
            block = rows_CP[:, start : start + step]
            rows = [row[start : start + step].to(block) for row in self._remote]
            block.copy_(self._mixed(block, torch.stack(rows) if rows else block[:0], plan))

    def _swap(self, rows_CP: Tensor, plan: MixingPlan) -> dict[int, Received]:
        """Send rows to the ranks that need them; returns what has come from those that have got this rank's, too."""
        step = self._next_step()
        waiting = plan.send.keys() | plan.receive.keys()
        with self.events.changed:
            self.mail.forget_before("rows", step)
            self.mail.lost.clear()
            present, cut_off = waiting - self.mail.suspects, waiting & self.mail.cut_off
        # Those that have gone on without this rank are not sent anything.
        present = {peer for peer in present if self._pair(peer).newest_step() < step}
        absent = waiting - (present - cut_off)
        for peer in sorted(present):
            if peer not in cut_off or not self.network.is_sending(peer):
                self._send_rows(peer, step, rows_CP, plan)
        arrived: dict[int, Received] = {}
        looked_at: set[int] = set()
        refused: set[int] = set()
        news, next_look = set(waiting), self.network.clock() + self.mail.look_interval
        with self.network.waiting() as report:
            while True:
                with self.events.changed:
                    messages = dict(self.mail.messages.get(("rows", step), {}))
                    given_up = self.mail.suspects | self.mail.lost | absent | self.mail.beyond("rows", step)
                for peer in messages.keys() - looked_at:
                    looked_at.add(peer)
                    if not self._are_rows(messages[peer], plan, rows_CP):
                        self.network.signatures.refuse(f"parameters from rank {peer} that do not match the model")
                        refused.add(peer)
                for peer in sorted(waiting & news):
                    happened = self._pair(peer).settle(
                        step, has_rows=peer in messages.keys() - refused, gives_up=peer in given_up | refused
                    )
                    if happened:
                        arrived[peer] = messages[peer]
                    elif happened is False and peer not in self.mail.suspects:
                        self.network.note(peer, {"kind": "alive"})
                    waiting = waiting if happened is None else waiting - {peer}
                if not waiting:
                    return arrived
                report(waiting)
                news = self.mail.await_news(next_look - self.network.clock())
                if self.network.clock() >= next_look:
                    self.mail.look_after(waiting)
                    news, next_look = set(waiting), self.network.clock() + self.mail.look_interval

    def _are_rows(self, message: Received, plan: MixingPlan, rows_CP: Tensor) -> bool:
        """Whether another rank has sent the rows that this one needs, and names none but its own clients."""
        theirs, excluded = self.layout.clients_of(message.sender), message.header.get("excluded")
        wanted = [client for client in plan.columns if client in theirs]
        if not isinstance(excluded, list) or not all(type(client) is int and client in theirs for client in excluded):
            return False
        shape = len(wanted), rows_CP.shape[1]
        return message.header.get("clients") == wanted and (
            not wanted or self.network.contents.holds(message, rows_CP.dtype, *shape)
        )

    def _send_rows(self, peer: int, step: Step, rows_CP: Tensor, plan: MixingPlan) -> None:
        slots = plan.send.get(peer)
        clients = [] if slots is None else [self.clients.start + slot for slot in slots.tolist()]
        tensors = [] if slots is None else [rows_CP[slots].to(self._sent_as(rows_CP))]
        header = {"kind": "rows", "step": step, "clients": clients, "excluded": sorted(self._excluded)}
        self._send(peer, header, tensors)

    def _realise(self, weights_NN: Matrix, lost: frozenset[int], excluded: frozenset[int]) -> Matrix:
        """The mixing matrix without the edges to lost ranks and excluded clients; right in this rank's rows only."""
        if not lost and not excluded:
            return weights_NN
        key = (id(weights_NN), lost, excluded)
        if key not in self._realised:
            num_clients, entries = self.layout.num_clients, entries_of(weights_NN)
            gone = [client for peer in lost for client in self.layout.clients_of(peer)]
            is_mine, is_gone, is_excluded = (
                np.isin(np.arange(num_clients), [*clients]) for clients in (self.clients, gone, excluded)
            )
            is_cut = is_mine[entries.rows] & is_gone[entries.columns] | is_gone[entries.rows] & is_mine[entries.columns]
            rows, columns, values = entries.where(~is_cut & ~is_excluded[entries.columns])
            sums, restarts = np.bincount(rows, values, num_clients), is_mine & is_excluded
            if len(alone := np.flatnonzero(restarts & (sums == 0))):
                raise RuntimeError(
                    f"The model of client {alone[0]} is not finite, and it has no neighbor to restart from. Lower the "
                    "learning rate or clip gradients."
                )
            values = values / np.where(restarts, sums, 1)[rows]
            missing = np.bincount(entries.rows, entries.values, num_clients) - np.bincount(rows, values, num_clients)
            # A client that restarts must not keep a rounding error's share of its own model.
            realised = with_diagonal(Entries(rows, columns, values), np.where(restarts, 0, missing))
            self._realised[key] = weights_NN, realised
            if len(self._realised) > CACHED_MATRICES:
                self._realised.popitem(last=False)
        return self._realised[key][1]

    # ------------------------------------------------------------------------------------------------------- server

    @torch.no_grad()
    def upload_mean(self, rows_CP: Tensor, weights_N: np.ndarray, dtype: torch.dtype | None = None) -> Tensor:
        average = self._agree(rows_CP, weights_N)
        self.has_lost_cohort = not average.ranks
        uploaded = np.zeros(self.layout.num_clients, dtype=bool)
        for rank in average.ranks:
            uploaded[list(self.layout.clients_of(rank))] = True
        self.sent_bytes += (uploaded & (weights_N != 0)) * rows_CP.shape[1] * rows_CP.element_size()
        return average.vector.to(rows_CP.device, dtype or rows_CP.dtype)

    @torch.no_grad()
    def average(self, rows_CP: Tensor, weights_N: np.ndarray, dtype: torch.dtype | None = None) -> Tensor:
        return self._agree(rows_CP, weights_N).vector.to(rows_CP.device, dtype or rows_CP.dtype)

    @torch.no_grad()
    def masked_mean(self, rows_CP: Tensor, masks_CP: Tensor, weights_N: np.ndarray, otherwise_P: Tensor) -> Tensor:
        messages = torch.cat([rows_CP * masks_CP, masks_CP], dim=1)
        mean, _ = self._upload_sparse(messages, masks_CP.sum(dim=1) * rows_CP.element_size(), weights_N)
        total, share = mean.chunk(2)
        return torch.where(share > 0, total / share, otherwise_P.to(total)).to(rows_CP.dtype)

    @torch.no_grad()
    def class_sums(self, values_CKD: Tensor, held_CK: Tensor, senders: np.ndarray) -> tuple[Tensor, Tensor]:
        weights = np.isin(np.arange(self.layout.num_clients), senders).astype(np.float64)
        messages = torch.where(held_CK.unsqueeze(2), torch.nn.functional.pad(values_CKD, (0, 1), value=1), 0)
        mean, count = self._upload_sparse(messages.flatten(1), held_CK.sum(dim=1) * values_CKD[0, 0].nbytes, weights)
        sums = (count * mean).view(messages.shape[1:]).to(values_CKD.dtype)
        return sums[:, :-1], sums[:, -1:].round()

    def _upload_sparse(self, messages_CL: Tensor, bytes_C: Tensor, weights_N: np.ndarray) -> tuple[Tensor, int]:
        """The float64 mean of the messages that arrive, zero if none does, and their number.

        Senders and sizes are part of the same average, since a rank may fail between two averages.
        """
        size, messages_CL = self.layout.num_clients, messages_CL.double()
        senders_CN = torch.nn.functional.one_hot(torch.tensor(self.clients), size).to(messages_CL)
        columns = messages_CL, senders_CN, senders_CN * bytes_C.to(messages_CL).unsqueeze(1)
        average = self._agree(torch.cat(columns, dim=1), weights_N)
        vector = average.vector if average.ranks else torch.zeros_like(average.vector)
        mean, shares_N, bytes_N = vector.split([messages_CL.shape[1], size, size])
        senders = shares_N.nonzero().flatten()
        self.count_upload(senders.numpy(), (bytes_N / shares_N)[senders].round().long().numpy())
        return mean.to(messages_CL.device), len(senders)

    def _agree(self, rows_CP: Tensor, weights_N: np.ndarray) -> Average:
        mine = self._own(weights_N)
        part = [self._weighted_sum(rows_CP, mine, torch.float64)] if mine.any() else []
        step = self._next_step()
        average = self._server.agree(step, part, float(mine.sum()), like=rows_CP[0])
        self.has_missed_rounds |= average.round > step[0]
        return average

    # --------------------------------------------------------------------------------------------------- evaluation

    @torch.no_grad()
    def mean(self, rows_CP: Tensor, weights_N: np.ndarray | None = None) -> Tensor:
        """The weighted mean for evaluation: on the leader of all that answer in time, elsewhere of the own clients.

        Every site validates, so each one gets the mean of all sites that are running.
        """
        weights_N = self._mean_weights(weights_N)
        mine = self._own(weights_N)
        own_bytes = self.sent_bytes[self.clients.start : self.clients.stop].tolist()
        total = self._weighted_sum(rows_CP, mine, state_dtype(rows_CP))
        own = Received(self.host, {"weight": float(mine.sum()), "bytes": own_bytes}, [total])
        received: list[Received] = []
        # A sanity check comes before the ranks meet.
        if np.count_nonzero(weights_N) > np.count_nonzero(mine):
            if self.peers.are_sites and self.peers.has_started:
                received = self._sums_of_sites(own)
            elif not self.peers.are_sites and self.events.is_alive():
                received = self._sums_at_leader(own)
        parts = sorted([own, *(each for each in received if self._is_sum(each, total))], key=attrgetter("sender"))
        for part in parts:
            clients = self.layout.clients_of(part.sender)
            self.sent_bytes[clients.start : clients.stop] = part.header["bytes"]
        weight = sum(part.header["weight"] for part in parts)
        total = reduce(torch.add, (part.tensors[0].to(total) for part in parts))
        return (total / weight).to(rows_CP.dtype) if weight else rows_CP.mean(0)

    def _keep_site_sum(self, message: Received) -> None:
        self.mail.heard(message)
        self._site_sums[message.sender] = message

    def _answer_flush(self, request: Received) -> None:
        """Unlike a note, this answer arrives after all tensors that were sent before."""
        self.network.send(request.sender, {"kind": "flushed", "number": request.header["number"]}, [])

    def _sums_of_sites(self, own: Received) -> list[Received]:
        """Exchange sums with all sites that meet here."""
        self._num_sums += 1
        number = [self.network.incarnation, self._num_sums]
        numbers = self.peers.meetings.gather("mean", number)
        for site in sorted(numbers.keys() - {self.host}):
            self.network.send(site, {"kind": "site sum", "number": number, **own.header}, own.tensors)
        receivers = self.peers.meetings.gather("mean receivers", [*numbers])  # a site may have come too late for some
        others = {site for site in receivers.keys() & numbers.keys() if self.host in receivers[site]} - {self.host}

        def arrived() -> dict[int, Received]:
            sums = self._site_sums
            return {
                site: sums[site] for site in others & sums.keys() if sums[site].header.get("number") == numbers[site]
            }

        def missing() -> set[int]:
            with self.events.changed:
                return {
                    site for site in others - arrived().keys() - self.mail.cut_off if self._flushed.get(site) != number
                }

        deadline = self.network.clock() + self.network.send_timeout
        with self.network.waiting(self.network.send_timeout) as report:
            while self.network.clock() < deadline and not self.events.wait_for(
                lambda: not missing(), self.mail.look_interval
            ):
                report(missing())
                others &= self.network.ping(others, self.survivors.ping_timeout)
                for site in missing():  # a sum never comes if either site has restarted since it was sent
                    self.network.note(site, {"kind": "flush", "number": number})
        with self.events.changed:
            return [*arrived().values()]

    def _sums_at_leader(self, own: Received) -> list[Received]:
        """Send the leader this rank's sum without waiting; the leader gets those that have come or come soon."""
        step, self._evaluation = self._evaluation, (self._evaluation[0], self._evaluation[1] + 1)
        self.survivors.update()
        if not self.survivors.is_leader:
            if not self.survivors.is_over:
                self.network.send(self.survivors.leader, {"kind": "sum", "step": step, **own.header}, own.tensors)
            return []
        deadline = self.network.clock() + self.survivors.ping_timeout
        with self.events.changed:
            self.mail.forget_before("sum", step)
            sums = self.mail.messages.setdefault(("sum", step), {})
            missing = self.network.others - sums.keys() - self.mail.suspects
        self.mail.look_after(missing)
        self.events.wait_for(
            lambda: sums.keys() >= self.network.others - self.mail.suspects, max(deadline - self.network.clock(), 0)
        )
        with self.events.changed:
            if late := self.network.others - sums.keys() - self.mail.suspects:
                problem = f"The consensus model lacks the clients of {self.peers.names(late)}, which sent none in time."
                advice = "raise ping_timeout, and validate and save by steps or epochs rather than by time"
                warnings.warn(f"{problem} Unless that rank or the leader has failed, {advice}.", stacklevel=1)
            return [*sums.values()]

    def _is_sum(self, message: Received, like: Tensor) -> bool:
        """Whether another rank has sent the sum of its rows, and how much each of its clients has sent so far."""
        theirs = self.layout.clients_of(message.sender)
        return are_counts(message.header.get("bytes"), len(theirs)) and self.network.contents.holds_sum(message, like)

    # ------------------------------------------------------------------------------------------------------ helpers

    def _next_step(self) -> Step:
        step, self._step = self._step, (self._step[0], self._step[1] + 1)
        return step

    def _pair(self, peer: int) -> PairRecord:
        if peer not in self._pairs:
            self._pairs[peer] = PairRecord(self.network, peer)
        return self._pairs[peer]

    def _own(self, weights_N: np.ndarray) -> np.ndarray:
        """The weights of this rank's clients that are not excluded; zero for all others, ``[N]``."""
        mine = np.zeros_like(weights_N)
        chosen = [client for client in self.clients if client not in self._excluded]
        mine[chosen] = weights_N[chosen]
        return mine

    def _send(self, rank: int, header: dict[str, Any], tensors: list[Tensor]) -> None:
        with self.events.changed:
            self.wire_bytes += sum(tensor.nbytes for tensor in tensors)
        self.network.send(rank, header, tensors)
