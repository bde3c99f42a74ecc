"""A fault-tolerant round's communication, and how a rank that has missed rounds gets the state of the others."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lightning_fed.federation.clients.placement import moved
from lightning_fed.federation.elastic.exchange import ElasticExchange
from lightning_fed.federation.elastic.meetings import END_OF_ROUND
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.rounds.consensus import refresh_consensus
from lightning_fed.federation.rounds.nonfinite import settle_nonfinite_here


def shares_state(federation: Federation) -> bool:
    """Whether ranks offer each other their shared state: sites resume in different rounds, and optimizers remember."""
    return federation.ranks.are_sites or federation.algorithm.accumulates_state


def takes_part(federation: Federation, round: int) -> bool:
    """Whether this rank's clients train in a round, which the others may have finished; collective within a site."""
    if not federation.ranks.is_elastic:
        return federation.exchange.takes_part(round)
    return federation.ranks.site.of_first(
        lambda: round >= federation.first_round and federation.exchange.takes_part(round)
    )


def catch_up_at_start(federation: Federation) -> None:
    """If other ranks are in a later round, take their shared state and skip the rounds until then.

    Raises:
        ValueError: if the others have gone on without this rank from an earlier round, so that their states differ.
    """
    ranks, peers = federation.ranks, federation.peers
    if not ranks.is_elastic or federation.has_met_peers or not shares_state(federation):
        return

    def fetch() -> tuple[int, dict[str, Any]] | None:
        assert peers is not None
        newest = max(peers.state.rounds_of_others().values(), default=federation.round)
        if federation.algorithm.accumulates_state and peers.are_training and newest < federation.round:
            raise ValueError(
                f"{ranks.name(ranks.global_rank)} would resume in round {federation.round}, but the others have "
                f"restarted without it and are in round {newest}. Start it without ckpt_path, or restart all."
            )
        return peers.state.fetch(after=federation.round)

    if fetched := ranks.site.of_first(fetch):
        adopt(federation, *fetched)
        federation.consensus_is_stale = True
        refresh_consensus(federation)


def offer_state(federation: Federation, round: int) -> None:
    """Offer the shared state with which a round begins."""
    if federation.peers is not None and shares_state(federation):
        federation.peers.state.offer(max(round, federation.first_round), federation.state.of_all())


def adopt(federation: Federation, round: int, state: dict[str, Any]) -> None:
    federation.state.load_of_all(moved(state, federation.bank.rows_device))
    federation.first_round = round


def mix_with_survivors(federation: Federation, mix: Callable[[], None]) -> None:
    """Run a round's communication on a site's first rank, whose other ranks then copy the result."""
    if federation.round < federation.first_round:
        return
    bank, exchange, site = federation.bank, federation.exchange, federation.ranks.site
    excluded = settle_nonfinite_here(federation)

    def communicate() -> dict[str, Any]:
        assert isinstance(exchange, ElasticExchange)
        if federation.ranks.are_sites:
            exchange.peers.meetings.advance(federation.round, END_OF_ROUND)
        exchange.peers.await_minimum()
        exchange.begin_round(federation.round, excluded)
        mix()
        has_missed = exchange.has_missed_rounds and shares_state(federation)
        if has_missed and (fetched := exchange.peers.state.fetch(after=federation.round)):
            adopt(federation, *fetched)
        offer_state(federation, federation.round + 1)
        return {
            "matrices": [bank.rows.matrix, bank.buffers.matrix, *federation.state.of_clients().values()],
            "state": (federation.first_round, federation.state.of_all()),
            "bytes": exchange.sent_bytes.tolist(),
        }

    result = site.of_first(communicate)
    if not site.is_global_zero:
        mine = [bank.rows.matrix, bank.buffers.matrix, *federation.state.of_clients().values()]
        for matrix, theirs in zip(mine, result["matrices"]):
            matrix.copy_(theirs)
        adopt(federation, *result["state"])
        exchange.sent_bytes[:] = result["bytes"]
