"""A fault-tolerant rank computes the consensus model without collective calls."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np
from torch import Tensor

from lightning_fed.features.sites.consensus import SiteConsensus
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.rounds.consensus import Consensus, squared_distances_to


class PeerConsensus(Consensus):
    def _reduce(self, function: Callable[[Tensor, Exchange], Tensor], rows: Tensor) -> Tensor:
        return self.federation.ranks.site.of_first(partial(super()._reduce, function, rows)).to(rows.device)

    def counters(self) -> Tensor:
        return self.federation.bank.counters_of(self.federation.exchange.clients.start).clone()

    def _squared_distances(self, rows: Tensor) -> np.ndarray:
        return squared_distances_to(self.federation.bank.consensus[0][: rows.shape[1]].to(rows), rows)

    def after_loading(self, is_edited: bool) -> bool:
        if is_edited:
            raise ValueError(
                "on_load_checkpoint has changed weights in checkpoint['state_dict'], which is not supported with "
                "fault tolerance. Leave them unchanged, or resume with on_peer_loss='raise'."
            )
        return False  # the ranks cannot communicate yet

    def _coherence(self) -> None:
        return None


class PeerSiteConsensus(PeerConsensus, SiteConsensus):
    pass
