"""Where ranks may die, all take over the leader's model at the end, and a rank that returns what the others have."""

from __future__ import annotations

import torch
from torch import Tensor

from lightning_fed.federation.algorithm import Algorithm
from lightning_fed.federation.elastic.peers import Peers
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.rounds.catching_up import offer_state, shares_state
from lightning_fed.federation.rounds.consensus import exchanged_part

SMALL = 2**20  # bytes of what travels beside a model, such as the views of MoDeST's nodes
STATE_VECTORS = 8  # at most, in an algorithm's shared state


def meet_peers(federation: Federation) -> None:
    """Begin to listen; a rank that takes the place of a dead one lets its clients begin with what the others have."""
    if federation.has_met_peers:  # the loader was made anew
        return
    bank, ranks, federation.has_met_peers = federation.bank, federation.ranks, True
    newest = ranks.site.of_first(lambda: start_peers(federation, federation.peers))
    if not newest:
        return
    show(federation, newest)  # before the first round as if a hook had loaded it: see `rounds/written.py`
    if federation.round or federation.joint_index:  # own parameters stay those of the checkpoint
        bank.rows.overwrite(bank.consensus[0], torch.arange(bank.rows.width) < bank.num_shared)
        bank.buffers.overwrite(bank.consensus[1])
        bank.seal()


def start_peers(federation: Federation, peers: Peers | None) -> list[Tensor]:
    """Returns the model of the others if this rank is behind and has no other way to get it."""
    assert peers is not None
    bank = federation.bank
    peers.model.mine = lambda: exchanged_part(federation, bank.consensus)
    peers.meetings.position = lambda: (federation.round, federation.joint_index)
    # The most that ranks send each other: the rows of all clients of one, and no number has more than 8 bytes.
    vectors = max(len(bank.clients) + 1, STATE_VECTORS * shares_state(federation))
    peers.network.most_bytes = 8 * sum(rows.width for rows in bank.matrices) * vectors + SMALL
    if peers.are_sites:
        peers.meetings.advance(federation.round, federation.joint_index)
    elif not peers.has_returned and (first := peers.first_to_tell("round", federation.round)[1]) != federation.round:
        peers.refuse(
            f"rank {peers.network.rank} would begin in round {federation.round}, but another rank in round {first}, "
            "which can happen after a fit was stopped early. Use a new Trainer and strategy, and the same ckpt_path "
            "on all ranks."
        )
    offer_state(federation, federation.round)
    peers.start()
    is_behind = federation.first_round > federation.round or peers.has_returned
    return peers.model.newest() if is_behind and is_mean_of_rows(federation) else []


def end_as_leader(federation: Federation) -> None:
    """The fit is over: let the module be the same on all ranks, but for what sites keep to themselves.

    Raises:
        ConnectionError: if this rank has never reached another one.
    """
    peers = federation.peers

    def last_model() -> list[Tensor]:
        assert peers is not None
        model, network = peers.model.last(), peers.network
        if network.num_ranks > 1 and not (network.has_linked or peers.has_returned):
            raise ConnectionError(peers.isolation)
        return model

    was_written = federation.bank.is_written()
    show(federation, federation.ranks.site.of_first(last_model))
    if not was_written:  # or a further fit would take it for what the user has written, and give it to all clients
        federation.bank.seal()


def is_mean_of_rows(federation: Federation) -> bool:
    """Whether the model of all is made anew from clients' rows, and no rank has it but the one that asks for them."""
    return type(federation.algorithm).consensus is Algorithm.consensus


@torch.no_grad()
def show(federation: Federation, model: list[Tensor]) -> None:
    """Write a model into the module, which shows the consensus model."""
    for mine, vector in zip(exchanged_part(federation, federation.bank.consensus), model):
        mine.copy_(vector)
