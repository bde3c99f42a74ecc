"""Dynamic model reduction: clients train pruned models whose masks change every round (Zhou et al., NeurIPS 2023)."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Literal

import torch
from torch import Tensor

from lightning_fed.checks import check_choice
from lightning_fed.federation.plan.randomness import Stream, permutation
from lightning_fed.strategies.submodels.sizes import bitmap_bytes, fractions_of, keep_directions, kept, largest
from lightning_fed.strategies.submodels.submodel import MaskedStrategy, Part


class DynamicReductionStrategy(MaskedStrategy):
    """Client i trains the fraction ``densities[i % len(densities)]`` of each weight matrix or kernel, and all vectors.

    Args:
        densities: the fractions of weights that clients keep.
        masks: keep the weights of largest ``"magnitude"``, or ``"rotating"`` windows that the cohort lays end to end.
        **submodel: see :class:`~lightning_fed.strategies.submodels.submodel.SubModelStrategy`.
    """

    def __init__(
        self,
        *,
        densities: Sequence[float] = (1.0, 0.75, 0.5),
        masks: Literal["magnitude", "rotating"] = "magnitude",
        **submodel: Any,
    ) -> None:
        check_choice("masks", masks, "magnitude", "rotating")
        super().__init__(**submodel)
        self.densities, self.masks = fractions_of("densities", densities), masks

    def density_of(self, client: int) -> float:
        """The fraction of weights that a client keeps."""
        return self.densities[client % len(self.densities)]

    def select(self, client: int) -> Part:
        part, density, index_bytes = self.whole(), self.density_of(client), 0
        for index, (weight, mask) in enumerate(zip(*(self.parameters_in(v).values() for v in (self.x, part.sent)))):
            if weight.dim() < 2 or density == 1:
                continue
            if self.masks == "magnitude":
                mask.copy_(largest(weight, density))
                index_bytes += bitmap_bytes(weight)
            else:
                mask.copy_(self.window(client, index, weight.numel()).view(mask.shape))
        keep_directions(self.parameters_in(part.sent), self.parameters_in(self.x))
        return replace(part, index_bytes=index_bytes)

    def window(self, client: int, index: int, size: int) -> Tensor:
        """A tensor's elements lie on a circle, in a new order each round; a window begins where the last one ends."""
        start = sum(kept(self.density_of(other), size) for other in self.cohort.tolist() if other < client)
        places = permutation(size, Stream.SERVER, self.seed, self.round, index)
        return torch.remainder(places - start, size) < kept(self.density_of(client), size)
