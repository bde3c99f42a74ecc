"""FedSA: semantic anchors align the features and classifiers of all clients (Zhou et al., AAAI 2025)."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from lightning_fed.checks import check_numbers
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.strategies.distillation.prototypes import PrototypeStrategy, margin_of
from lightning_fed.strategies.personalized.step_changes import with_term


class FedSAStrategy(PrototypeStrategy):
    """Random anchors A, which slowly follow the prototypes, attract the features and calibrate the head.

    Args:
        lam: the weight of ``MSE(h, A_y)``.
        contrast: the weight of the contrastive loss with a margin.
        calibration: the weight of the head's cross-entropy on the anchors.
        anchor_decay: the share of an anchor that a round keeps.
        **prototypes: see :class:`~lightning_fed.strategies.distillation.prototypes.PrototypeStrategy`.
    """

    shared, own = ("A",), ("margin",)
    supports_fault_tolerance = True
    A: Tensor
    margin: Tensor  # of each client's last prototypes

    def __init__(
        self,
        *,
        lam: float = 1.0,
        contrast: float = 1.0,
        calibration: float = 1.0,
        anchor_decay: float = 0.9999,
        **prototypes: Any,
    ) -> None:
        check_numbers("[0, inf)", lam=lam, contrast=contrast, calibration=calibration)
        check_numbers("[0, 1]", anchor_decay=anchor_decay)
        super().__init__(**prototypes)
        self.lam, self.contrast, self.calibration, self.anchor_decay = lam, contrast, calibration, anchor_decay

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        if name == "A":
            random = np.random.default_rng(derive_seed(Stream.SERVER, self.seed))
            shape = self.head.num_classes, self.head.linear.in_features
            return torch.from_numpy(random.normal(size=shape)).relu().to(zeros)
        return zeros.new_zeros(1) if name == "margin" else super().initial_state(name, zeros)

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        exchange.count_download(self.cohort, self.A.nbytes)

    def context(self, clients: Sequence[int], slots: slice | list[int]) -> dict[str, Tensor]:
        return {"A": self.A.expand(len(clients), -1, -1), "margin": self.margin[slots].maximum(margin_of(self.A))}

    def run_training_step(self, step: Callable[[], Any], batch: Any, context: dict[str, Tensor]) -> Any:
        output, tap, y = self.head.run(step, batch)
        h, A = tap.features, context["A"]
        classes = torch.arange(len(A), device=y.device)
        distances = (h.unsqueeze(1) - A).square().sum(dim=2).clamp(min=1e-12).sqrt()
        contrast = cross_entropy(-distances - context["margin"] * (y.unsqueeze(1) == classes), y)
        calibration = cross_entropy(self.head.classify(A.to(h)), classes)
        pull = (h - A[y]).square().mean()
        return with_term(output, self.lam * pull + self.contrast * contrast + self.calibration * calibration)

    def server_step(self, rows: Tensor) -> None:
        prototypes, held, is_new = self.exchange_prototypes()
        self.A = torch.where(is_new, self.A.lerp(self.G, 1 - self.anchor_decay), self.A)
        for slot in self.federation.contributing_slots:
            self.margin[slot] = margin_of(prototypes[slot, held[slot]])
