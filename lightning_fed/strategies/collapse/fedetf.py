"""FedETF: a fixed simplex equiangular tight frame as classifier, and its personalization (Li et al., ICCV 2023)."""

from collections.abc import Callable, Sequence
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn.functional import normalize

from lightning_fed.checks import check_counts, check_numbers
from lightning_fed.federation.algorithm import AUXILIARY
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.plan.phases import Phase
from lightning_fed.strategies.personalized.class_aware import ClassAwareStrategy
from lightning_fed.strategies.personalized.personalized import PersonalizedStrategy

SCALE, PROTOTYPES = f"{AUXILIARY}.scale", f"{AUXILIARY}.prototypes"


class FedETFStrategy(ClassAwareStrategy, PersonalizedStrategy):
    """The head's output p is the projection, and clients train on the logits ``s E p / ||p|| + log n``.

    Args:
        scale: the initial value of the trained scale s.
        alternations: how often personalization trains the prototypes E and then the projection, each for
            ``finetune_epochs``.
        personalize_every: see :class:`~lightning_fed.strategies.personalized.personalized.PersonalizedStrategy`.
        **personalized: see there, and :class:`~lightning_fed.strategies.personalized.class_aware.ClassAwareStrategy`.
    """

    extra_models, evaluated, fine_tunes_all = ("personal",), "personal", True
    supports_fault_tolerance = True

    def __init__(
        self,
        *,
        scale: float = 1.0,
        alternations: int = 3,
        personalize_every: int | Literal["validation", "end"] = "end",
        **personalized: Any,
    ) -> None:
        check_numbers("(0, inf)", scale=scale)
        check_counts(0, alternations=alternations)
        super().__init__(personalize_every=personalize_every, **personalized)
        self.scale, self.alternations = scale, alternations

    def auxiliary_module(self, module: nn.Module) -> nn.Module:
        K = self.num_classes
        E = (K / (K - 1)) ** 0.5 * (torch.eye(K, dtype=torch.float64) - 1 / K)  # E p has the argmax of p
        return nn.ParameterDict({"prototypes": E, "scale": E.new_tensor([self.scale])})

    def personal_parameters(self) -> Sequence[str]:
        return [PROTOTYPES]

    def adaptation(self) -> list[Phase]:
        parts = [("prototypes", [PROTOTYPES]), ("projection", self.head.patterns)] * self.alternations
        return [Phase("fine-tuning", model="personal", after_mix=True)] + [
            Phase(f"{name} {number // 2}", model="personal", epochs=self.finetune_epochs, trains=part, after_mix=True)
            for number, (name, part) in enumerate(parts)
        ]

    def context(self, clients: Sequence[int], slots: slice | list[int]) -> dict[str, Tensor]:
        return {"log_n": self.label_counts[slots].clamp(min=1).log()}

    def run_training_step(self, step: Callable[[], Any], batch: Any, context: dict[str, Tensor]) -> Any:
        s, E, prior = self.auxiliary_model["scale"], self.auxiliary_model["prototypes"], context["log_n"]
        is_balanced = self.federation.phases[self.joint_batch.phase].trains is None  # the whole network trains
        E, prior = (E.detach(), prior) if is_balanced else (E, torch.zeros_like(prior))
        with self.head.tapped(lambda h, p: (s * normalize(p, dim=-1).to(E) @ E.T + prior).to(p.dtype)):
            return step()

    def personal_model(self, client: int) -> Model:
        model = super().personal_model(client)
        named, (W, b) = self.parameters_in(model.parameters), self.head_in(model.parameters)
        classifier = named[SCALE] * named[PROTOTYPES]
        self.head.write(named, classifier @ W, classifier @ b)
        return model
