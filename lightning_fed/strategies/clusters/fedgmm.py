"""FedGMM: a mixture of classifiers, with a Gaussian mixture over the inputs (Wu et al., ICML 2023)."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from lightning_fed.checks import check_callables, check_counts, check_numbers, given
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.clusters import gaussians
from lightning_fed.strategies.clusters.mixture import MixtureStrategy, Reader


class FedGMMStrategy(MixtureStrategy):
    """``q_gk ∝ omega_gk N(z; mean_g, covariance_g) p_k(y | x)``, where z is a fixed embedding of the input.

    Args:
        num_gaussians: number of Gaussians, G.
        encoder: maps a minibatch to z; by default a random projection of the initial model's features.
        embedding_size: the size d of z.
        ridge: this fraction of a Gaussian's mean variance is added to the diagonal of its covariance.
        **mixture: see :class:`~lightning_fed.strategies.clusters.mixture.MixtureStrategy`.
    """

    shared = ("means", "covariances", "encoder_row", "encoder_buffers", "projection")
    averages_by_membership = True

    def __init__(
        self,
        *,
        num_gaussians: int = 3,
        encoder: Callable[[Any], Tensor] | None = None,
        embedding_size: int = 8,
        ridge: float = 1e-3,
        **mixture: Any,
    ) -> None:
        check_counts(num_gaussians=num_gaussians, embedding_size=embedding_size)
        check_numbers("(0, inf)", ridge=ridge)
        check_callables(**given(encoder=encoder))
        super().__init__(**mixture)
        self.num_gaussians, self.encoder, self.d, self.ridge = num_gaussians, encoder, embedding_size, ridge

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        value = super().initial_state(name, zeros)
        return value.repeat(self.num_gaussians, 1) / self.num_gaussians if name == "omega" else value

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        self.encoder_row, self.encoder_buffers = self.x.clone(), self.server_buffers.clone()
        self.projection = gaussians.noise(self.head.linear.in_features, self.d, self.seed, 0).to(rows.device)
        self.means = self.projection.new_zeros(self.num_gaussians, self.d)
        self.covariances = torch.eye(self.d).to(self.means).repeat(self.num_gaussians, 1, 1)

    def embed(self, batch: Any, read: Reader) -> Tensor:
        if self.encoder is None:
            features = read(self.parameters_in(self.encoder_row) | self.buffers_in(self.encoder_buffers)).features
            return features.double() @ self.projection.to(features.device)
        if (z := self.encoder(batch)).shape[1:] != (self.d,):
            raise ValueError(f"encoder returned the shape {list(z.shape)}. Return [samples, embedding_size={self.d}].")
        return z.detach().double()

    def log_prior(self, omega: Tensor, z: Tensor) -> Tensor:
        return omega.log() + gaussians.log_densities(z, self.means.to(z), self.covariances.to(z)).unsqueeze(2)

    @property
    def num_sums(self) -> int:
        return self.num_gaussians * (self.d + 1) ** 2

    def sums(self, q: Tensor, y: Tensor, z: Tensor) -> Tensor:
        return gaussians.moments(q.sum(dim=2), z)

    def maximize(self, sums: Tensor) -> None:
        sums = sums.view(-1, self.d + 1, self.d + 1)
        is_restarted = self.num_gaussians > 1 and bool((self.means == self.means[:1]).all())
        self.means, self.covariances = gaussians.fitted(sums, self.means, self.covariances, self.ridge)
        if self.round == 0 or is_restarted:  # all Gaussians are still equal, and now fit the pooled data
            directions = gaussians.noise(self.num_gaussians, self.d, self.seed, 1).to(sums)
            self.means = gaussians.separated(self.means, self.covariances, directions)
