"""What the ranks must tell each other once per round, sent in the same message as the models."""

from __future__ import annotations

import torch
from torch import Tensor

from lightning_fed.federation.federation import Federation
from lightning_fed.federation.rounds.nonfinite import count_nonfinite, settle_nonfinite


def sends_status_along(federation: Federation) -> bool:
    """Whether the round's one average reaches all ranks, and may include models that turn out not to be finite."""
    is_one_rank_each = 1 < federation.layout.num_hosts == federation.ranks.world_size
    return is_one_rank_each and federation.algorithm.averages_once and federation.policy.on_nonfinite == "raise"


def send_status_along(federation: Federation) -> None:
    """Let the next average set ``federation.status.of_any``, or raise if a client's model is not finite."""
    flags = {"own values": bool(federation.bank.own.clients), **federation.status.requests}
    nonfinite = count_nonfinite(federation)
    mine = torch.cat([nonfinite, torch.tensor([*flags.values()]).to(nonfinite, non_blocking=True)])

    def receive(total: Tensor) -> None:
        suspects, *counts = total.tolist()
        federation.status.of_any = dict(zip(flags, map(bool, counts)))
        if suspects:
            settle_nonfinite(federation)

    federation.exchange.sum_along(mine, receive)
