"""A fault-tolerant rank computes the consensus model without collective calls."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from torch import Tensor

from lightning_fed.features.sites.consensus import SiteConsensus
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.rounds.consensus import Consensus, squared_distances_to
from lightning_fed.module_state.frozen_parameters import copied_frozen


class PeerConsensus(Consensus):
    def _reduce(self, function: Callable[[Tensor, Exchange], Tensor], rows: Tensor) -> Tensor:
        return self.federation.ranks.site.of_first(partial(super()._reduce, function, rows)).to(rows.device)

    def _first_client(self) -> int:
        return self.federation.exchange.clients.start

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


class SharedDataConsensus(PeerConsensus):
    """Notes what hooks write between epochs, since no broadcast makes that equal on all ranks."""

    def __init__(self, federation: Federation) -> None:
        super().__init__(federation)
        self._before: dict[str, float] = {}
        self._changes: dict[str, float] = {}

    def watch_hooks(self) -> None:
        self._before = self.norms()

    def take_changes(self) -> dict[str, float]:
        """The new weighted norms of the tensors that hooks have changed, by name."""
        changes, self._changes = self._changes, {}
        return changes

    def refresh(self, *, ends_epoch: bool = False) -> None:
        is_new = self.is_stale
        super().refresh(ends_epoch=ends_epoch)
        if is_new:
            self._before = self.norms() if ends_epoch else {}

    def hide(self) -> None:
        super().hide()
        if before := self._before:
            self._changes = {name: norm for name, norm in self.norms().items() if norm != before.get(name)}
            self._before = {}

    @torch.no_grad()
    def norms(self) -> dict[str, float]:
        """The weighted norms of the module's tensors, without a large frozen base."""
        bank = self.federation.bank
        kept = {*bank.parameters, *copied_frozen(bank.module, bank.parameters, bank.rows.width)}
        buffers = {layer.name for layer in bank.buffer_layers}
        tensors: dict[str, Tensor] = {name: each for name, each in bank.module.named_parameters() if each in kept}
        tensors |= {name: each for name, each in bank.module.named_buffers() if name in buffers}
        norms = {name: weighted_norm(each) for name, each in tensors.items() if each.is_floating_point()}
        on_device = [norm.to(bank.placement.compute) for norm in norms.values()]
        return dict(zip(norms, torch.stack(on_device).nan_to_num().tolist())) if norms else {}


def weighted_norm(tensor: Tensor) -> Tensor:
    """Unlike a plain norm, it tells apart tensors that a constraint has normalized."""
    parts = tensor.flatten().tensor_split(7)
    return torch.stack([part.norm() / number for number, part in enumerate(parts, 1)]).norm()
