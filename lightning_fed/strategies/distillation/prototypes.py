"""The base of methods in which clients keep their models and exchange the mean features of their classes.

Shapes: C = clients on this rank, K = classes, d = features.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor, nn

from lightning_fed._lightning import isolate_rng
from lightning_fed.checks import check_choice
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.layer_search import example_batch, is_fitting
from lightning_fed.strategies.personalized.class_statistics import class_statistics
from lightning_fed.strategies.personalized.head import Head, Patterns
from lightning_fed.strategies.personalized.label_check import check_labels
from lightning_fed.strategies.personalized.personalized import PersonalizedStrategy

UNKNOWN_CLASS = -1e4  # its logit; finite in half precision
AUTOCAST = {"16-mixed": torch.float16, "bf16-mixed": torch.bfloat16}


class PrototypeStrategy(PersonalizedStrategy):
    """After local training a client sends its prototypes, and G_c becomes the plain mean of those of class c.

    Args:
        head: the linear classifier, whose input are the features; by default the output layer.
        label_key: the position or key of the labels in a minibatch, if it has several integer vectors.
        predict_with: evaluated and exported models choose the nearest of the global ``"prototypes"``, which is a
            linear classifier in the place of the head, or keep their trained ``"head"``.
        **personalized: see :class:`~lightning_fed.strategies.personalized.personalized.PersonalizedStrategy`.

    Attributes:
        G: the global prototypes ``[K, d]``.
        known: 1 for the classes that have one, ``[K]``.
    """

    shared: ClassVar[Sequence[str]] = ("G", "known")
    client_means: ClassVar[Mapping[str, str]] = {}
    sends_model, has_consensus, may_skip_updates = False, False, True
    G: Tensor
    known: Tensor

    def __init__(
        self,
        *,
        head: Patterns = None,
        label_key: int | str | None = None,
        predict_with: Literal["prototypes", "head"] = "prototypes",
        **personalized: Any,
    ) -> None:
        check_choice("predict_with", predict_with, "prototypes", "head")
        super().__init__(**personalized)
        self.head, self.predict_with = Head(head, label_key), predict_with

    def prepare(self, module: nn.Module) -> None:
        self.head.find(module, kind="classifier")
        self.head.check_classifier(allows_binary=True)
        check_labels(self, self.head)
        if self.head.is_binary and is_fitting(module):  # reject other labels than 0 and 1 before the first step
            with isolate_rng(include_cuda=False):
                if (batch := example_batch(self._connected_module, self)) is not None:
                    self.head.labels(batch)
        if not self.head.has_bias and self.predict_with == "prototypes":
            raise ValueError("A head without a bias cannot choose the nearest prototype. Set predict_with='head'.")
        super().prepare(module)

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        shapes = {"G": (self.head.num_classes, self.head.linear.in_features), "known": (self.head.num_classes,)}
        return zeros.new_zeros(shapes[name]) if name in shapes else super().initial_state(name, zeros)

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        exchange.count_download(self.cohort, int(self.known.sum()) * self.G[0].nbytes)

    def server_step(self, rows: Tensor) -> None:
        self.exchange_prototypes()

    def exchange_prototypes(self) -> tuple[Tensor, Tensor, Tensor]:
        """Update G; returns the clients' prototypes ``[C, K, d]``, which they hold ``[C, K]``, and which G changed."""
        sums, counts = class_statistics(self, self.head, self.contributors)
        held = counts.squeeze(2) > 0
        prototypes = torch.where(counts > 0, sums / counts, 0)
        total, holders = self.exchange.class_sums(prototypes, held, self.contributors)
        self.G = torch.where(holders > 0, total / holders, self.G)
        self.known = torch.where(holders.squeeze(1) > 0, 1, self.known)
        return prototypes, held, holders > 0

    def personal_model(self, client: int) -> Model:
        model = super().personal_model(client)
        if self.predict_with == "prototypes" and self.round:  # -||h - G_c||^2 = 2 G_c h - ||G_c||^2 + const
            weight, bias, known = 2 * self.G, -self.G.square().sum(dim=1), self.known > 0
            dtype = AUTOCAST.get(self.precision_plugin.precision, self.head.linear.weight.dtype)
            if dtype.itemsize < 4:
                weight[known], bias[known] = centered_classifier(self.G[known], dtype)
            self.head.write(self.parameters_in(model.parameters), weight, torch.where(known, bias, UNKNOWN_CLASS))
        return model


def centered_classifier(prototypes: Tensor, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
    """The weight and bias without the part that all logits share, beside which ``dtype`` rounds their differences."""
    center = prototypes.mean(dim=0)
    weight = (2 * (prototypes - center)).to(dtype).to(prototypes)
    bias = -(weight * (center + weight / 4)).sum(dim=1)
    return weight, bias - bias.mean()


def margin_of(points: Tensor) -> Tensor:
    """The mean distance from each point to its nearest neighbor; 0 for fewer than two."""
    if len(points) < 2:
        return points.new_zeros(())
    distances = torch.cdist(points, points, compute_mode="donot_use_mm_for_euclid_dist")
    return distances.kthvalue(2, dim=1).values.mean()
