"""A site's consensus model has the site's own personalized parameters and local buffers."""

from __future__ import annotations

from functools import partial

from torch import Tensor

from lightning_fed.federation.rounds.consensus import Consensus


class SiteConsensus(Consensus):
    def _personal_mean(self, rows: Tensor) -> Tensor:
        return rows.mean(dim=0)

    def _buffers(self, rows: Tensor) -> Tensor:
        if self.federation.policy.float_buffers == "local" or not rows.shape[1]:
            return self.federation.ranks.site.of_first(partial(rows.mean, dim=0)).to(rows.device)
        return self._reduce(self.federation.algorithm.consensus_buffers, rows)

    def counters(self) -> Tensor:
        return self.federation.bank.counters_of(self.federation.exchange.clients.start).clone()

    def _means(self, here: dict[str, tuple[Tensor, int]]) -> dict[str, Tensor]:
        return {name: total / count for name, (total, count) in here.items()}

    def exchanged_part(self, vectors: list[Tensor]) -> list[Tensor]:
        rows, buffers = vectors[0][: self.federation.bank.num_shared], vectors[1]
        return [rows, buffers] if self.federation.policy.float_buffers == "mix" else [rows]
