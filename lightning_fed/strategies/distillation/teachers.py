"""The base of methods whose server learns from the individual models of a round's clients.

Shapes: C = clients on this rank that have rows, S = contributors of the round, K = classes, B = samples.
"""

from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from lightning_fed.constraints import shown
from lightning_fed.federation.clients.models import Model
from lightning_fed.strategies.personalized.class_aware import ClassAwareStrategy


class TeacherStrategy(ClassAwareStrategy):
    """The arguments are those of :class:`~lightning_fed.strategies.personalized.class_aware.ClassAwareStrategy`.

    Attributes:
        needs_whole_models: whether the server runs the clients' networks, and not only their heads.
    """

    allows_binary = True

    needs_whole_models: ClassVar[bool] = False

    def __init__(self, **server: Any) -> None:
        super().__init__(**server)
        if self.robust is not None:
            raise ValueError(
                f"{type(self).__name__} learns from every client's model, which bypasses robust={shown(self.robust)}. "
                "Remove robust, or use FedAvgStrategy."
            )
        if self.needs_whole_models and (self.float_buffers == "local" or self.federation.policy.own_parameters):
            raise ValueError(
                f"{type(self).__name__} runs whole client models on the server. Remove own_parameters and "
                "float_buffers='local'."
            )

    def collect(self, values: Tensor) -> Tensor:
        """The contributors' values ``[S, ...]`` from each rank's ``[C, ...]``; exact, and not counted as bytes."""
        whole = values.new_zeros(len(self.contributors), *values.shape[1:])
        places = np.searchsorted(self.contributors, self.exchange.share_of(self.contributors))
        for place, slot in zip(places.tolist(), self.federation.contributing_slots):
            whole[place] = values[slot]
        return self.exchange.sum(whole)

    def collect_models(self) -> list[Model]:
        """The contributors' trained models, which they have uploaded for the average."""
        models = self.collect(torch.cat([self.federation.rows, self.bank.buffers.matrix], dim=1))
        return [Model(model[: len(self.x)], model[len(self.x) :]) for model in models]

    def upload_label_counts(self) -> Tensor:
        """The contributors send their label counts, ``[S, K]``."""
        self.exchange.count_upload(self.contributors, self.num_classes * self.label_counts.element_size())
        return self.collect(self.label_counts)


def classification_loss(logits: Tensor, labels: Tensor, weights: Tensor) -> Tensor:
    """The teachers' cross-entropies for logits ``[S, B, K]``, each weighted by its ``[S, K]`` entry for the label."""
    log_p = logits.log_softmax(dim=2).gather(2, labels.expand(len(logits), -1).unsqueeze(2)).squeeze(2)
    return -(weights[:, labels] * log_p).sum(dim=0).mean()


def disagreement(student: Tensor, teachers: Tensor, weights: Tensor) -> Tensor:
    """The L1 distance from logits ``[B, K]`` to detached ones ``[S, B, K]``, with weights ``[S, B]``."""
    return (weights * (student - teachers.detach()).abs().mean(dim=2)).sum(dim=0).mean()


def ensemble(teachers: Tensor, weights: Tensor) -> Tensor:
    """The weighted mean of the teachers' probabilities, ``[B, K]``."""
    return (weights.unsqueeze(2) * teachers.softmax(dim=2)).sum(dim=0).detach()
