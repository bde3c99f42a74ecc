"""FedRC: robust clustering, which separates concept shift from label shift (Guo et al., ICML 2024)."""

from typing import Any

import torch
from torch import Tensor

from lightning_fed.strategies.clusters.mixture import MixtureStrategy

LEAST_COUNT = 1e-8


class FedRCStrategy(MixtureStrategy):
    """FedEM with ``q_k ∝ omega_k p_k(y | x) / C_k(y)``, where C_k is the label distribution of cluster k.

    The arguments are those of :class:`~lightning_fed.strategies.clusters.mixture.MixtureStrategy`.

    Attributes:
        label_shares: C from the previous round, float64 ``[clusters, classes]``.
    """

    shared = ("label_shares",)
    label_shares: Tensor

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        if name == "label_shares":
            classes = self.head.num_classes
            return zeros.new_full((self.num_clusters, classes), 1 / classes, dtype=torch.float64)
        return super().initial_state(name, zeros)

    def log_likelihood(self, log_p: Tensor, y: Tensor) -> Tensor:
        return log_p - self.label_shares.to(y.device).log().T[y]

    @property
    def num_sums(self) -> int:
        return self.label_shares.numel()

    def sums(self, q: Tensor, y: Tensor, z: Tensor) -> Tensor:
        return q.sum(dim=1).T @ torch.nn.functional.one_hot(y, self.label_shares.shape[1]).to(q)

    def maximize(self, sums: Tensor) -> None:
        counts = sums.view_as(self.label_shares).clamp(min=LEAST_COUNT)
        self.label_shares = counts / counts.sum(dim=1, keepdim=True)
