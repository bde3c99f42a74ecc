"""FedLEx: one round explores which weights the clients' data move, and these alone are trained from then on."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_fed.constraints import OptionConstraints
from lightning_fed.federation.algorithm import Local
from lightning_fed.strategies.server.server import ServerStrategy


class FedLExStrategy(ServerStrategy):
    """``y <- y - eta G g(y)``, G in [0, 1] for each weight; then FedAvg (Internò et al., IJCNN 2024).

    The first round changes nothing but G: see :func:`guidance`.

    Args:
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    shared, sent_down = ("G",), ("x", "G")
    needs_plain_steps = looks_at_updates = True
    may_skip_updates = True  # in the first round
    G: Tensor

    def option_constraints(self) -> list[OptionConstraints]:
        """The constraints that the compatibility check applies to the options."""
        return [
            OptionConstraints(type(self).__name__, breaks={"whole_rows": "leave out {it}"}),
            *super().option_constraints(),
        ]

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        return torch.ones_like(zeros) if name == "G" else super().initial_state(name, zeros)

    def correct(self, g: Tensor, y: Tensor, local: Local) -> None:
        g *= self.G

    def server_step(self, rows: Tensor) -> None:
        mean = self.upload(rows)
        if self.round > 0:
            self.move_to(mean)
            return
        here = self.federation.contributing_slots
        p = torch.from_numpy(self.aggregation_weights()[self.exchange.present[here]]).to(self.x)
        L = self.exchange.sum(p @ self.updates(rows)[here].square())
        self.G = guidance(L, [layer.size for layer in self.federation.layers])

    def on_train_end(self) -> None:
        super().on_train_end()
        self._step_check.warn_if_untrained()


def guidance(L: Tensor, sizes: Sequence[int]) -> Tensor:
    """``(L - min L) / (max L - min L)``, tensor by tensor; 1 where all L are equal.

    Args:
        L: mean squared change of each weight in the exploration, ``[P]``.
        sizes: numbers in each tensor, of sum P.
    """
    G = []
    for layer in L.split([size for size in sizes if size]):
        least, most = layer.aminmax()
        G.append((layer - least) / (most - least) if most > least else torch.ones_like(layer))
    return torch.cat(G)
