"""GGEUR: clients augment their features along the global shape of each class (Ma et al., CVPR 2025)."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_fed.checks import check_counts, check_numbers, given
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.collapse.domains import draw_means, gather_means
from lightning_fed.strategies.collapse.moments import MomentStrategy
from lightning_fed.strategies.personalized.step_changes import with_term


class GGEURStrategy(MomentStrategy):
    """The head also trains on draws from ``N(h, Sigma_y)``, in which all of a client's classes weigh the same.

    Args:
        lam: the weight of the generated features relative to the real ones; 0 is FedAvg.
        cross_domain: the weight of draws around the other clients' class means; 0 is the single-domain variant.
        draws: generated features per sample and step.
        refresh_every: rounds between updates of the covariances. None computes them once, for a frozen backbone.
        **server: see :class:`~lightning_fed.strategies.personalized.class_aware.ClassAwareStrategy`.
    """

    shared = ("roots", "means", "held")
    roots: Tensor  # the square roots of the covariances, [K, d, d]

    def __init__(
        self, *, lam: float = 1, cross_domain: float = 0, draws: int = 4, refresh_every: int | None = 10, **server: Any
    ) -> None:
        check_numbers("[0, inf)", lam=lam, cross_domain=cross_domain)
        check_counts(draws=draws, **given(refresh_every=refresh_every))
        super().__init__(**server)
        self.lam, self.cross_domain, self.draws, self.refresh_every = lam, cross_domain, draws, refresh_every

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        N, K, d = self.num_clients if self.cross_domain else 0, self.num_classes, self.head.linear.in_features
        shapes = {"roots": (K, d, d), "means": (N, K, d), "held": (N, K)}
        return zeros.new_zeros(shapes[name]) if name in shapes else super().initial_state(name, zeros)

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        super().start_round(rows, buffers, exchange)
        is_due = self.round == 0 or (self.refresh_every and self.round % self.refresh_every == 0)
        if is_due or not self.roots.any():  # the algorithm may have been restarted in a later round
            everybody, d = np.arange(self.num_clients), self.head.linear.in_features
            sums, classes = self.collect_moments(np.setdiff1d(everybody, self.cohort))
            self.roots, values = sums.roots(unbiased=False).to(self.roots), classes * d * (d + 1) // 2
            if self.cross_domain:
                self.means, self.held = (each.to(self.roots) for each in gather_means(self))
                values = int(sums.counts.count_nonzero()) * d * (d + 1) // 2 + (classes.sum() - classes) * d
            exchange.count_download(everybody, values * self.roots.element_size())

    def context(self, clients: Sequence[int], slots: slice | list[int]) -> dict[str, Tensor]:
        n, shape = self.label_counts[slots], (self.num_classes, self.draws, self.head.linear.in_features)
        randoms = [*map(self.step_random, clients)]
        noise = torch.from_numpy(np.stack([random.normal(size=shape) for random in randoms]))
        offsets = torch.einsum("mkri,kij->mkrj", noise.to(self.roots), self.roots)
        balance = n.sum(dim=1, keepdim=True) / (n > 0).sum(dim=1, keepdim=True) / n.clamp(min=1)
        context = {"offsets": offsets, "balance": balance}
        if self.cross_domain:
            drawn = [draw_means(self.means, self.held, i, self.draws, random) for i, random in zip(clients, randoms)]
            context["means"], context["shares"] = map(torch.stack, zip(*drawn))
        return context

    def run_training_step(self, step: Callable[[], Any], batch: Any, context: dict[str, Tensor]) -> Any:
        output, tap, y = self.head.run(step, batch)
        h = tap.features.detach()
        log_p = self.head.classify(h.unsqueeze(1) + context["offsets"][y].to(h)).log_softmax(dim=2).mean(dim=1)
        term = -self.lam * (context["balance"][y] * log_p.gather(1, y.unsqueeze(1))[:, 0]).mean()
        if self.cross_domain:
            log_p = self.head.classify((context["means"] + context["offsets"]).to(h)).log_softmax(dim=2).mean(dim=1)
            term = term - self.cross_domain * (context["shares"] * log_p.diagonal()).sum()
        return with_term(output, term)
