"""FedIns's pool of scale-and-shift sets, and how an instance chooses among them.

Shapes: B = instances, M = sets in the pool, d = features of the head, K = classes.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor, nn
from torch.nn.functional import linear, normalize

from lightning_fed.strategies.personalized.instance_hooks import InstanceHooks

SPREAD = 0.02  # of the initial keys, scales and shifts


class InstancePool(nn.Module):
    """M sets, each with a key, a copy of the head, and a scale and a shift for every adapted layer.

    Args:
        head: the module's classifier.
        widths: the channels of each adapted layer, by name.
        size: M.
        top_k: how many sets an instance averages.
        seed: of the initial values.
    """

    hooks: InstanceHooks

    def __init__(self, head: nn.Linear, widths: Mapping[str, int], size: int, top_k: int, seed: int) -> None:
        super().__init__()
        generator = torch.Generator().manual_seed(seed)

        def around(mean: float, width: int) -> nn.Parameter:
            noise = torch.randn(size, width, generator=generator, dtype=torch.float32, device="cpu")
            return nn.Parameter((mean + SPREAD * noise).to(head.weight))

        def copies(parameter: Tensor) -> nn.Parameter:
            return nn.Parameter(torch.stack([parameter.detach()] * size))

        self.keys = around(0, head.in_features)
        self.weights, self.biases = copies(head.weight), None if head.bias is None else copies(head.bias)
        self.scales, self.shifts = (
            nn.ParameterDict([(entry_of(name), around(mean, width)) for name, width in widths.items()])
            for mean in (1, 0)
        )
        self.top_k = top_k
        self.register_buffer("saved_top_k", torch.tensor(top_k, device=head.weight.device))

    def choose(self, queries: Tensor) -> tuple[Tensor, Tensor]:
        """Each instance's share of each set ``[B, M]``, and the sum of its cosines with the chosen keys ``[B]``."""
        with torch.autocast(queries.device.type, enabled=False):
            cosines = normalize(queries.to(self.keys.dtype), dim=1) @ normalize(self.keys, dim=1).T
        nearest = cosines.detach().argsort(dim=1, descending=True, stable=True)[:, : self.top_k]
        chosen = (nearest.unsqueeze(2) == torch.arange(len(self.keys), device=nearest.device)).any(dim=1)
        return chosen.to(cosines.dtype) / self.top_k, (chosen * cosines).sum(dim=1)

    def scale_and_shift(self, layer: str, shares: Tensor) -> tuple[Tensor, Tensor]:
        """Those of each instance for one layer, ``[B, channels]``."""
        with torch.autocast(shares.device.type, enabled=False):
            return shares @ self.scales[entry_of(layer)], shares @ self.shifts[entry_of(layer)]

    def logits(self, features: Tensor, shares: Tensor) -> Tensor:
        """``[B, K]`` from each instance's mean head."""
        of_all = linear(features, self.weights.flatten(0, 1), None if self.biases is None else self.biases.flatten())
        return (shares.unsqueeze(2) * of_all.view(*shares.shape, -1)).sum(dim=1).to(of_all.dtype)


def entry_of(layer: str) -> str:
    """A layer's key in the pool, which may contain no dot and be no attribute of a dictionary."""
    return "/" + layer.replace(".", "/")
