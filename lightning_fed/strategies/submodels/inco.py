"""InCo: the server adds a shallow layer's update to those of deeper layers of its shape (Chan et al., ICLR 2024)."""

from typing import Any, Literal

import torch
from torch import Tensor, nn

from lightning_fed._lightning import rank_zero_info
from lightning_fed.checks import check_choice, check_numbers, given
from lightning_fed.federation.checks.settings import listed_patterns
from lightning_fed.federation.clients.parameters import names_like
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.layer_search import forward_positions, in_order
from lightning_fed.strategies.submodels.depths import DepthStrategy

EPSILON, MAX_THETA = 1e-7, 5.0


class InCoStrategy(DepthStrategy):
    """Internal cross-layer aggregation: each weight's mean update g is combined with g0, the first of the same shape.

    Args:
        layers: name patterns of the weights that take part; by default all matrices and kernels.
        rule: ``"normalized"`` is the authors' code, and ``"projection"`` the paper's theorem.
        max_change: the bound on each element of a ``"normalized"`` update; None for no bound.
        **depths: see :class:`~lightning_fed.strategies.submodels.depths.DepthStrategy`.
    """

    def __init__(
        self,
        *,
        layers: str | list[str] | None = None,
        rule: Literal["normalized", "projection"] = "normalized",
        max_change: float | None = 0.1,
        **depths: Any,
    ) -> None:
        check_choice("rule", rule, "normalized", "projection")
        check_numbers("(0, inf)", **given(max_change=max_change))
        super().__init__(**depths)
        self.layers, self.rule, self.max_change = listed_patterns(layers, "layers"), rule, max_change

    def prepare(self, module: nn.Module) -> None:
        super().prepare(module)
        self._positions = forward_positions(module)

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        named = names_like(self.layers, [layer.name for layer in self.bank.layers], "layers")
        chosen = [each for each in self.bank.layers if (each.name in named if named else len(each.shape) > 1)]
        first = {layer.shape: layer.name for layer in reversed(in_order(chosen, self._positions))}
        self._pairs = [(layer.name, first[layer.shape]) for layer in chosen if layer.name != first[layer.shape]]
        if not self._pairs:
            rank_zero_info("No two weights have the same shape, so InCoStrategy only averages.")

    def server_step(self, rows: Tensor) -> None:
        update = self.covered_mean(rows, lambda part: part.sent, self.x) - self.x
        g = self.parameters_in(update)
        for name, first in self._pairs:
            g[name].copy_(cross_layer(g[name], g[first], self.rule, self.max_change))
        self.move_to(self.x + update)


def cross_layer(g: Tensor, g0: Tensor, rule: str, max_change: float | None) -> Tensor:
    """The new update of a deep layer. Inner products are per kernel in a convolution, else of whole tensors."""
    dims = tuple(range(2 if g.shape[2:].numel() > 1 else 0, g.dim()))
    alpha, beta, square = ((a * b).sum(dims, keepdim=True) for a, b in ((g0, g0), (g0, g), (g, g)))
    if rule == "projection":
        return torch.where((beta < 0) & (alpha > 0), g - beta / alpha * g0, g)
    theta, norm, norm0 = (beta.abs() / (alpha + EPSILON)).clamp(max=MAX_THETA), square.sqrt(), alpha.sqrt()
    combined: Tensor = (g / (norm + EPSILON) + theta * g0 / (norm0 + EPSILON)) * (norm + norm0) / 2
    return combined if max_change is None else combined.clamp(-max_change, max_change)
