"""Where ranks may die, all take over the leader's model at the end, and a rank that returns what the others have."""

from __future__ import annotations

import torch
from torch import Tensor

from lightning_fed.federation.algorithm import Algorithm
from lightning_fed.federation.elastic.peers import Peers
from lightning_fed.federation.federation import Federation

SMALL = 2**20  # bytes of what travels beside a model, such as the views of MoDeST's nodes


def meet_peers(federation: Federation, peers: Peers) -> None:
    """Begin to listen; a rank that takes the place of a dead one lets its clients begin with what the others have."""
    if peers.events.is_alive():  # the loader was made anew
        return
    bank = federation.bank
    peers.model.mine = lambda: bank.consensus
    # The most that ranks send each other: the rows of all clients of one, and no number has more than 8 bytes.
    width = sum(rows.width for rows in bank.matrices)
    peers.network.most_bytes = 8 * width * (len(bank.clients) + 1) + SMALL
    if not peers.has_returned:
        peers.require_equal_round(federation.round)
    peers.start()
    if peers.has_returned and is_mean_of_rows(federation) and (newest := peers.model.newest()):
        show(federation, newest)  # before the first round as if a hook had loaded it: see `rounds/written.py`
        if federation.round or federation.joint_index:  # own parameters stay those of the checkpoint
            bank.rows.overwrite(newest[0], torch.arange(bank.rows.width) < bank.num_shared)
            bank.buffers.overwrite(newest[1])
            bank.seal()


def end_as_leader(federation: Federation, peers: Peers) -> None:
    """The fit is over: let the module be the same on all ranks, integer buffers included."""
    was_written = federation.bank.is_written()
    show(federation, peers.model.last())
    if not was_written:  # or a further fit would take it for what the user has written, and give it to all clients
        federation.bank.seal()


def is_mean_of_rows(federation: Federation) -> bool:
    """Whether the model of all is made anew from clients' rows, and no rank has it but the one that asks for them."""
    return type(federation.algorithm).consensus is Algorithm.consensus


@torch.no_grad()
def show(federation: Federation, model: list[Tensor]) -> None:
    """Write a model into the module, which shows the consensus model."""
    for mine, vector in zip(federation.bank.consensus, model):
        mine.copy_(vector)
