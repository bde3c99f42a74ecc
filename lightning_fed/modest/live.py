"""The protocol between real processes: each rank runs its own nodes, and other ranks may die at any moment.

Everything about nodes happens on one thread (``PeerEvents``), while the
main thread trains. Between them there are tasks (train this client from this model) and what has come out. A model is
one CPU vector: parameters, then float buffers.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable, Iterable
from dataclasses import fields
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_fed.features.fault_tolerance.network.links import are_counts
from lightning_fed.features.fault_tolerance.network.network import Received
from lightning_fed.features.fault_tolerance.network.peers import Peers
from lightning_fed.features.sites.store.secret import MOST_COUNT, integer
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.modest.environment import Environment, Timer
from lightning_fed.modest.membership import View, hash_order
from lightning_fed.modest.messages import (
    SMALL_MESSAGE_BYTES,
    AggregatedModel,
    Announcement,
    Message,
    ModelMessage,
    Ping,
    Pong,
    TrainedModel,
)
from lightning_fed.modest.node import Node
from lightning_fed.modest.rules import Rules

logger = logging.getLogger(__name__)

MESSAGES = {kind.__name__: kind for kind in (Ping, Pong, Announcement, TrainedModel, AggregatedModel)}
# How many times within the restart timeout a rank looks for signs of progress, and gives some while it trains.
LOOKS = 8


class LiveFederation(Environment):
    """The nodes of one rank, and what they know of the world.

    Args:
        peers: of this rank.
        layout: which rank hosts which clients.
        rules: of the protocol.
        seed: of the federation.
        round: in which the nodes begin; 1 but for a resumed run.
        model: which all nodes know for that round, for round 1 the common seed model.
        sent_bytes: int64 ``[N]``, that clients have sent before.
        last_round: whose aggregated model is the result of the fit.
        leader: tells the rank that should see every aggregated model, because it evaluates them.

    Attributes:
        progress: the newest round that has an aggregated model, as far as this rank has heard.
        first_model: with which the nodes have begun.
        newest: that of the newest round which this rank holds, and its round.
        sent_bytes: int64 ``[N]``, of this rank's clients.
        ping_timeouts: candidates that did not answer this rank's nodes.
        models_received: model messages that have reached them.
        restarts: times that this rank has started a round again.
    """

    def __init__(
        self,
        peers: Peers,
        layout: Layout,
        rules: Rules,
        seed: int,
        round: int,
        model: Tensor,
        sent_bytes: np.ndarray,
        last_round: float,
        leader: Callable[[], int],
    ) -> None:
        self._peers, self.network, self.events = peers, peers.network, peers.events
        self.layout, self.rules, self.seed, self.leader = layout, rules, seed, leader
        self.last_round = last_round
        self.host = self.network.rank
        self._first_round = self.progress = round
        self.first_model = model
        self.newest: tuple[int, Tensor] = round, model
        self.sent_bytes = sent_bytes.copy()
        self.ping_timeouts = self.models_received = self.restarts = 0
        self._main_store, self._store = self.network.store, self.network.store.clone()
        ranks = range(layout.num_hosts)
        # The newest round that has an aggregated model, and the rank that said so first.
        self._aggregated = self._store.value("aggregated", self._read_aggregated)
        self._held = [self._store.value(f"holds/{rank}", integer(1, MOST_COUNT), owner=rank) for rank in ranks]
        self._told_bytes = [
            self._main_store.value(f"bytes/{rank}", self._counts_of(rank), owner=rank) for rank in ranks
        ]
        self._suspects: set[int] = set()
        self._dropped: set[tuple[int, int]] = set()  # the round of an average, and a client that it leaves out
        self._counted: dict[str, int] = {}
        self._tasks: dict[int, dict[int, Tensor]] = {}
        self._outbox: dict[tuple[Any, ...], tuple[dict[str, Any], list[Tensor]]] = {}
        self._local: list[tuple[int, int, Message]] = []  # between nodes of this rank
        self._host_of = {client: host for host in range(layout.num_hosts) for client in layout.clients_of(host)}
        self._quiet_since, self._last_signs = self.network.clock(), (0, 0, 0)
        self._last_sign_given = -math.inf
        everyone = np.ones(layout.num_clients, dtype=bool)
        self.nodes = {c: Node(c, View(everyone), rules, self, model) for c in layout.clients_of(self.host)}
        self.events.on("modest", self._arrived)
        self.events.on("observed", self._observed)
        self.events.on("progress", lambda message: self._progressed(int(message.header["round"])))
        self.events.after_each = self._post
        self.events.on_loss = self._suspect
        self.events.call(self._rejoin if peers.has_returned else self._bootstrap)
        self.events.call(self._watch)

    # -------------------------------------------------------------------------------------------- for the main thread

    def take(self, round: int) -> dict[int, Tensor] | None:
        """Wait for clients of this rank to train in a round; the models from which they start.

        A client is named again until it has trained: who was told may have been a loader that Lightning has replaced.
        None when the round is over (an aggregated model of the next one exists), interrupted, or the fit has ended.
        """

        def is_decided() -> bool:
            is_over = self.progress > round or self._peers.is_stopped or round - 1 in self._peers.stops.interrupted
            return bool(self._tasks.get(round) or is_over or self._peers.stops.before_round(round - 1))

        self.give_sign()
        with self.network.waiting() as report:
            while not self.events.wait_for(is_decided, 1.0):
                report(self._working_on(round))
        with self.events.changed:
            for old in [number for number in self._tasks if number < min(round, self.progress)]:
                del self._tasks[old]
            tasks = self._tasks.get(round)
            return dict(tasks) if tasks and self.progress <= round and not self._peers.is_stopped else None

    def _working_on(self, round: int) -> set[int]:
        """The other ranks that train or aggregate in a round, as far as this one can tell."""
        ranks: set[int] = set()
        for number, size in ((round, self.rules.sample_size), (round + 1, self.rules.num_aggregators)):
            order = hash_order(self.layout.num_clients, number).tolist()
            ranks.update([self._host_of[client] for client in order if not self.is_suspected(client)][:size])
        return ranks - {self.host}

    def give_sign(self) -> None:
        """Tell the others, from time to time, that this rank is at work: the round is not stuck."""
        if self.network.clock() - self._last_sign_given > self.rules.restart_timeout / LOOKS:
            self._last_sign_given = self.network.clock()
            self._main_store.add("signs", 1)

    def trained(self, client: int, round: int, model: Tensor | None) -> None:
        """A client has done its work; without a model it returns the one it began with, as aggregators wait for it."""
        with self.events.changed:
            start = self._tasks.get(round, {}).pop(client, None)
            if model is None:
                self._dropped.add((round + 1, client))
                model = start
        if model is not None:
            self.events.call(lambda: self.nodes[client].trained(round, model))

    def counts_of_round(self) -> dict[str, float]:
        """What this rank has seen since it was asked last; nobody knows all of a round."""
        with self.events.changed:
            totals = {
                "ping_timeouts": self.ping_timeouts,
                "models_received": self.models_received,
                "restarts": self.restarts,
            }
            living = [client for client in self._host_of if not self.is_suspected(client)]
        counts = {name: total - self._counted.get(name, 0) for name, total in totals.items()}
        self._counted = totals
        return {"live_nodes": len(living), **counts}

    def count_bytes(self) -> np.ndarray:
        """Bytes that each client has sent, as far as the ranks have told; int64 ``[N]``."""
        with self.events.changed:
            counts = self.sent_bytes.copy()
        self._told_bytes[self.host].set(counts[list(self.nodes)].tolist())
        for host, told in enumerate(self._told_bytes):
            if host != self.host and (theirs := told.get()) is not None:
                clients = self.layout.clients_of(host)
                counts[clients.start : clients.stop] = theirs
        return counts

    def await_model(self, round: int, timeout: float) -> tuple[int, Tensor]:
        """Wait for the aggregated model of a round; returns the newest that this rank then holds, and its round."""
        self.events.wait_for(lambda: self.newest[0] >= round, timeout)
        return self.newest

    # ------------------------------------------------------------------------------------ what nodes ask of the world

    def send(self, sender: int, receiver: int, message: Message) -> None:
        if isinstance(message, AggregatedModel) and not message.attempt:
            self._announce(message)
        if sender != receiver:
            self.sent_bytes[sender] += size_of(message)
        if receiver in self.nodes:
            self._local.append((sender, receiver, message))
            return
        header, tensors = encode(sender, message)
        if (message.round, sender) in self._dropped:
            header["dropped"] = True
        if isinstance(message, ModelMessage):  # one message to a rank, however many of its clients should have it
            rank = self._host_of[receiver]
            key = (rank, sender, type(message), message.round, id(message.model))
            self._outbox.setdefault(key, (header, tensors))[0]["receivers"].append(receiver)
        else:
            header["receivers"].append(receiver)
            self.network.note(self._host_of[receiver], header)

    def call_later(self, client: int, seconds: float, callback: Callable[[], None], phase: int | None) -> Timer:
        return self.events.call_later(seconds, callback)

    def train(self, client: int, round: int, model: Tensor) -> None:
        for tasks in self._tasks.values():
            tasks.pop(client, None)
        self._tasks.setdefault(round, {})[client] = model

    def average(self, aggregator: int, round: int, models: dict[int, Tensor]) -> Tensor:
        models = {sender: each for sender, each in models.items() if (round, sender) not in self._dropped} or models
        total = torch.zeros_like(self.newest[1], dtype=torch.float64)
        for sender in sorted(models):
            total += models[sender]
        mean = (total / len(models)).to(self.newest[1].dtype)
        self._hold(round, mean)
        return mean

    def is_suspected(self, client: int) -> bool:
        return self._host_of[client] in self._suspects

    def ping_timed_out(self, client: int, phase: int) -> None:
        self.ping_timeouts += 1
        self._suspect(self._host_of[client])

    # ------------------------------------------------------------------------------------------------------- messages

    def _arrived(self, received: Received) -> None:
        self._suspects.discard(received.sender)
        message, sender = decode(received), received.header["sender"]
        if sender not in self.layout.clients_of(received.sender):
            raise ValueError(f"client {sender} does not belong to the sending rank")
        if isinstance(message, ModelMessage):
            self._require_like_ours(message.model)
            if len(message.view.last_active) != self.layout.num_clients:
                raise ValueError("a view of another federation")
            if received.header.get("dropped"):
                self._dropped.add((message.round, sender))
        for client in received.header["receivers"]:
            if client in self.nodes:
                self._deliver(sender, client, message)

    def _observed(self, received: Received) -> None:
        self._require_like_ours(received.tensors[0])
        self._hold(int(received.header["round"]), received.tensors[0])

    def _require_like_ours(self, model: Tensor) -> None:
        if not self.network.contents.are_alike(model, self.newest[1]):
            raise ValueError("the received model does not match this one, or is not finite")

    def _deliver(self, sender: int, receiver: int, message: Message) -> None:
        if isinstance(message, AggregatedModel):
            self._hold(message.round, message.model)
            self._progressed(message.round)
        self.models_received += isinstance(message, ModelMessage)
        self.nodes[receiver].receive(sender, message)

    def _post(self) -> None:
        """Hand over what was sent while one event was handled."""
        for (rank, *_), (header, tensors) in self._outbox.items():
            self.network.send(rank, header, tensors)
        self._outbox.clear()
        if local := self._local:
            self._local = []
            self.events.call(lambda: self._deliver_together(local))

    def _deliver_together(self, messages: list[tuple[int, int, Message]]) -> None:
        """In one event, so that a sample's nodes on this rank train in the same steps of the schedule."""
        for message in messages:
            self._deliver(*message)

    def _announce(self, message: AggregatedModel) -> None:
        """Tell all ranks that a round has an aggregated model, once; show it to all ranks that evaluate it."""
        mine, newest = (message.round, self.host), self._aggregated.get()
        while newest is None or newest[0] < message.round:
            newest = self._aggregated.compare_set(newest, mine)
        if newest != mine or message.round <= self.progress:
            return
        for rank in range(self.network.num_ranks):
            if rank != self.host:
                self.network.note(rank, {"kind": "progress", "round": message.round})
        is_for_all = message.round >= self.last_round or self._peers.are_sites
        for rank in range(self.network.num_ranks) if is_for_all else [self.leader()]:
            if rank != self.host and rank not in self._suspects:
                self.network.send(rank, {"kind": "observed", "round": message.round}, [message.model])
        self._progressed(message.round)

    def _hold(self, round: int, model: Tensor) -> None:
        if round > self.newest[0]:
            self.newest = round, model
            self._held[self.host].set(round)

    def _progressed(self, round: int) -> None:
        if round > self.progress:
            self.progress = round
            self._quiet_since = self.network.clock()

    # ------------------------------------------------------------------------------------------------ start and restart

    def _bootstrap(self) -> None:
        sample = hash_order(self.layout.num_clients, self._first_round)[: self.rules.sample_size].tolist()
        for client, node in self.nodes.items():
            if self._first_round > 1:
                node.observe(self._first_round, self.newest[1])
                node.view.last_active[:] = self._first_round
            if client in sample:
                node.bootstrap(len(sample), self._first_round)

    def _rejoin(self) -> None:
        """Announce the nodes of a process that was started again, with a higher counter than its predecessor's."""
        self._look_for_progress()
        for client, node in self.nodes.items():
            node.view.change(client, self.network.incarnation - 2, True)
            node.join(self.progress)

    def _look_for_progress(self) -> None:
        if (newest := self._aggregated.get()) is not None:
            self._progressed(newest[0])

    def _read_aggregated(self, value: Any) -> tuple[int, int]:
        round, rank = value
        return integer(1, MOST_COUNT)(round), integer(0, self.layout.num_hosts - 1)(rank)

    def _counts_of(self, rank: int) -> Callable[[Any], list[int]]:
        """How to read what a rank counts of each of its clients."""

        def read(value: Any) -> list[int]:
            if not are_counts(value, len(self.layout.clients_of(rank))):
                raise ValueError("invalid client counts")
            return list(value)

        return read

    def _watch(self) -> None:
        """Look for signs of progress; after too long without one, ask who is alive and can start the round again."""
        self._look_for_progress()
        if self._suspects:
            self._ask(self._suspects, lambda answered: self._suspects.difference_update(answered))
        signs = self._signs()
        if signs != self._last_signs:
            self._last_signs, self._quiet_since = signs, self.network.clock()
        elif self.network.clock() - self._quiet_since > self.rules.restart_timeout:
            self._quiet_since = self.network.clock()
            self._ask(range(self.network.num_ranks), self._restart)
        self.events.call_later(self.rules.restart_timeout / LOOKS, self._watch)

    def _signs(self) -> tuple[int, int, int]:
        """What changes when something goes on anywhere: rounds, work, restarts."""
        return self.progress, self._store.add("signs", 0), self._store.add("restarts", 0)

    def _ask(self, ranks: Iterable[int], then: Callable[[set[int]], None]) -> None:
        """Which ranks are alive; asked on a thread of its own, because it waits for the silent ones."""
        asked = set(ranks)

        def wait_for_answers() -> None:
            answered = self.network.ping(asked, self.rules.ping_timeout)
            self.events.call(lambda: then(answered))

        threading.Thread(target=wait_for_answers, name="ask", daemon=True).start()

    def _suspect(self, rank: int) -> None:
        """A rank is silent, or a link to it broke: its nodes are not asked again before it has shown to be alive."""
        if rank not in self._suspects and rank != self.host:
            self._suspects.add(rank)
            for node in self.nodes.values():
                node.lost(self.layout.clients_of(rank))

    def _restart(self, living: set[int]) -> None:
        """Start the round again, if of all living ranks this one has the newest model, and nothing happened since."""
        self._look_for_progress()
        if self._signs() != self._last_signs:
            return
        held = {rank: self._held[rank].get() or 1 for rank in living}
        best = sorted(rank for rank in held if held[rank] == max(held.values()))
        number = self._store.add("restarts", 0)
        if self.host != best[number % len(best)]:  # in turn, as one may know less of who is there than another
            return
        logger.warning("round %d is stuck; rank %d starts it again", self.progress, self.host)
        self.restarts += 1
        order = hash_order(self.layout.num_clients, self.progress).tolist()
        mine = [self.nodes[client] for client in order if client in self.nodes]
        node = mine[number % len(mine)]
        node.observe(self.progress, self.newest[1])
        node.restart(self.progress, self._store.add("restarts", 1))


def size_of(message: Message) -> int:
    """Bytes that a message counts for."""
    if isinstance(message, ModelMessage):
        return int(message.model.nbytes) + message.view.num_bytes
    return SMALL_MESSAGE_BYTES


def encode(sender: int, message: Message) -> tuple[dict[str, Any], list[Tensor]]:
    """A message as a JSON header and tensors; the receivers are filled in later."""
    header: dict[str, Any] = {"kind": "modest", "type": type(message).__name__, "sender": sender, "receivers": []}
    header["fields"] = {f.name: getattr(message, f.name) for f in fields(message) if f.name not in ("model", "view")}
    if not isinstance(message, ModelMessage):
        return header, []
    return header, [message.model, torch.from_numpy(message.view.to_array().view(np.uint8))]


def decode(received: Received) -> Message:
    """Inverse of :func:`encode`."""
    content = dict(received.header["fields"])
    if received.tensors:
        content["model"] = received.tensors[0]
        content["view"] = View.from_array(received.tensors[1].numpy().view(np.int32))
    return MESSAGES[received.header["type"]](**content)
