"""FedLD: clients agree on directions, layer by layer (Zeng et al., MICCAI 2024), as the authors' code does it."""

from __future__ import annotations

from itertools import accumulate, pairwise

import numpy as np
from torch import Tensor

from lightning_fed.strategies.server.server import ServerStrategy


class FedLDStrategy(ServerStrategy):
    """Aggregates each layer's updates along their principal directions, weighted by each direction's share.

    The first round and scalar parameters use plain averaging. The module must add the paper's loss term itself; see
    docs/strategies/layer-wise.md. Settings are those of
    :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    needs_uniform_weights = looks_at_updates = True

    def server_step(self, rows: Tensor) -> None:
        x = self.upload(rows)
        if self.round > 0:
            updates, ends = self.updates(rows), accumulate((layer.size for layer in self.federation.layers), initial=0)
            for place in (slice(start, stop) for start, stop in pairwise(ends) if stop - start > 1):
                weights = np.zeros(self.num_clients)
                weights[self.contributors] = along_main_directions(self.products_of_updates(place))
                x[place] = self.x[place] + self.exchange.average(updates[:, place], weights)
        self.move_to(x)


def along_main_directions(products: np.ndarray, share: float = 0.8) -> np.ndarray:
    """Weights c of updates u_i: ``sum_i c_i u_i`` is the mean of ``r_i``, which is what becomes of each update.

    ``r_i = sum_j sign<u_i, w_j> s_j / sum(s) ||u_i|| w_j / ||w_j||``, over the main directions ``w_j = sum_i e_ji u_i``
    with s and e the eigenvalues and eigenvectors of ``<u_i, u_l> / S``.

    Args:
        products: ``<u_i, u_l>``, ``[S, S]``.
        share: directions that count, as a share of S.
    """
    S = len(products)
    s, e = np.linalg.eigh(products / S)
    s, e = np.maximum(s[::-1], 0), e[:, ::-1]
    if not s.any():
        return np.zeros(S)
    signed = np.sign(e).T @ np.sqrt(np.diag(products)) / S  # mean over i of sign<u_i, w_j> ||u_i||
    first = slice(max(int(share * S), 1))
    weights: np.ndarray = e[:, first] @ (signed * np.sqrt(s / S) / s.sum())[first]  # ||w_j||^2 = S s_j
    return weights
