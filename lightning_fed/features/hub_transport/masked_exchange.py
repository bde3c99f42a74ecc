"""The exchange of sites with secure aggregation: it masks averages, and refuses every other way to send a model."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

import numpy as np
import torch
from torch import Tensor
from torch.distributed import ProcessGroup

from lightning_fed.features.hub_transport.masking_checks import count_sites
from lightning_fed.features.hub_transport.masks import PairwiseMasks, from_limbs, highest_limb, rounded, to_limbs
from lightning_fed.features.sites.exchange import SiteExchange
from lightning_fed.federation.exchange.collective import REMOTE_BLOCK_BYTES, CollectiveExchange
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.exchange.mixing import summed_columns
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.exchange.waiting import sending

MAX_FLAGS = 8


class MaskedExchange(SiteExchange):
    """Even :meth:`mean` is refused: two sums of the same models with other weights can be solved for one of them."""

    def connect(self, group: ProcessGroup, ranks: Ranks, secret: bytes) -> None:
        super().connect(group, ranks, secret)
        self.masks = PairwiseMasks(ranks, secret)

    def _refuse(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise ValueError(
            "secure_aggregation=True allows only the strategy's average, but a callback, rule or strategy has asked "
            "for other values of the sites' models. Remove it, or turn secure aggregation off."
        )

    mean = masked_mean = class_sums = begin_sum = _begin_swap = _gather = _swap = _refuse
    sum_along, upload_along = Exchange.sum_along, Exchange.upload_along

    def sum(self, tensor: Tensor) -> Tensor:
        """Without masks, so only for a few flags or one number per site."""
        if tensor.numel() > max(MAX_FLAGS, self.layout.num_hosts):
            self._refuse()
        return super().sum(tensor)

    def broadcast(self, vector: Tensor) -> Tensor:
        return super().sum(vector.clone() if self.host == 0 else torch.zeros_like(vector))

    def begin_mean(
        self, rows_CP: Tensor, weights_N: np.ndarray, dtype: torch.dtype | None = None
    ) -> Callable[[], Tensor]:
        mean = self.upload_mean(rows_CP, weights_N, dtype)
        return lambda: mean

    @torch.no_grad()
    def average(self, rows_CP: Tensor, weights_N: np.ndarray, dtype: torch.dtype | None = None) -> Tensor:
        if (count := count_sites(self.layout, np.flatnonzero(weights_N))) in (1, 2):
            raise ValueError(
                f"secure_aggregation=True needs three sites in every sum, but this round has {count}. No update was "
                "sent. Let more sites take part in each round."
            )
        if rows_CP.numel() and rows_CP.element_size() < 4 and len(np.unique(weights_N[weights_N != 0])) > 1:
            raise ValueError(
                f"With {rows_CP.dtype} weights, a sum with unequal client weights can be solved for each site's "
                "update, which secure_aggregation=True must hide. Set weighting='uniform', or use mixed precision."
            )
        # Buffers may hold tiny constants.
        is_fine = rows_CP.dtype == torch.float64 or self._are_buffers(rows_CP)
        mean = rows_CP.new_empty(rows_CP.shape[1], dtype=dtype)
        for columns in summed_columns(rows_CP, block_bytes=REMOTE_BLOCK_BYTES) if len(mean) else ():
            part = self._part_of_sum(rows_CP[:, columns], weights_N, torch.float64).cpu()
            part = rounded(part) if rows_CP.dtype == torch.float32 else part
            mean[columns] = self.site.of_first(partial(self._masked_sum, part, -1 if is_fine else 0)).to(mean)
        return mean

    def _masked_sum(self, values: Tensor, lowest_limb: int) -> Tensor:
        """Large values take further limbs. Infinite ones, as in attention masks, are counted; NaN counts as both."""
        finite = values.nan_to_num(0, 0, 0)
        formats = torch.zeros(self.layout.num_hosts, 2, dtype=torch.int64)
        formats[self.host] = torch.tensor([highest_limb(finite), not values.isfinite().all()])
        with sending("number format"):
            highest, has_infinite = CollectiveExchange.sum(self, formats).amax(dim=0).tolist()
        limbs = range(lowest_limb, highest + 1)
        infinities = (torch.inf, -torch.inf) if has_infinite else ()
        counts = [((values == infinity) | values.isnan()).long() for infinity in infinities]
        with sending("masked sum"):
            sums = CollectiveExchange.sum(self, self.masks.add_(torch.stack([*to_limbs(finite, limbs), *counts])))
        total = from_limbs(sums, limbs)
        for infinity, count in zip(infinities, sums[len(limbs) :]):
            total[count > 0] += infinity
        return total
