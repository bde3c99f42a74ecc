"""The exchange of sites: each site's first rank communicates, and passes what it receives to the site's other ranks."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_fed.federation.clients.placement import moved
from lightning_fed.federation.exchange.collective import CollectiveExchange
from lightning_fed.federation.exchange.mixing import MixingPlan
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.plan.layout import Layout

CPU = torch.device("cpu")


class SiteExchange(CollectiveExchange):
    """A model crosses the network once per site, however many ranks the site has.

    Args:
        layout: which site has which ranks and clients.
        host: this rank's site.
        group: the gloo group of the sites' first ranks.
        site: the ranks of this site.
    """

    latency_bytes = 2**14  # links between sites are slow

    def __init__(self, layout: Layout, host: int, group: dist.ProcessGroup, site: Ranks) -> None:
        super().__init__(layout, host, group, device=CPU)
        self.site = site

    def connect(self, group: dist.ProcessGroup, ranks: Ranks, secret: bytes) -> None:
        """Begin a Trainer call, with its groups and the secret of the run."""
        self.group, self.site = group, ranks.site

    @property
    def _background(self) -> dist.ProcessGroup:
        return self.group  # gloo lets its transfers overlap

    def sum(self, tensor: Tensor) -> Tensor:
        return self.site.of_first(partial(super().sum, tensor)).to(tensor.device)

    def begin_sum(self, tensor: Tensor) -> Callable[[], Tensor]:
        return self._relayed(partial(super().begin_sum, tensor), tensor.device)

    def _begin_swap(
        self, messages: Sequence[Sequence[Tensor]], in_background: bool = False
    ) -> Callable[[], list[list[Tensor]]]:
        return self._relayed(partial(super()._begin_swap, messages, in_background), CPU)

    def _gather(self, messages_CB: Tensor) -> Callable[[], Tensor]:
        return self._relayed(partial(super()._gather, messages_CB), messages_CB.device)

    def _swap(self, block: Tensor, plan: MixingPlan, dtype: torch.dtype) -> Callable[[], Tensor]:
        return self._relayed(partial(super()._swap, block, plan, dtype), block.device)

    def _relayed[Received](
        self, begin: Callable[[], Callable[[], Received]], device: torch.device
    ) -> Callable[[], Received]:
        """Begin a transfer on the first rank; the result waits, and returns what it has received on every rank."""
        started = [begin()] if self.site.is_global_zero else []
        return lambda: moved(self.site.of_first(lambda: started[0]()), device)
