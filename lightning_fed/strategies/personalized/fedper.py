"""FedPer: a shared body and a personal head (Arivazhagan et al. 2019)."""

from collections.abc import Sequence
from typing import Any

from torch import nn

from lightning_fed.strategies.personalized.head import Head, Patterns
from lightning_fed.strategies.personalized.personalized import PersonalizedStrategy


class FedPerStrategy(PersonalizedStrategy):
    """Clients train body and head together, and the server averages the bodies. A new client fits a head.

    Args:
        head: name patterns of the personal layers; by default the output layer.
        **personalized: see :class:`~lightning_fed.strategies.personalized.personalized.PersonalizedStrategy`.
    """

    supports_fault_tolerance = True
    supports_secure_aggregation = True

    def __init__(self, *, head: Patterns = None, **personalized: Any) -> None:
        super().__init__(**personalized)
        self.head = Head(head)

    def prepare(self, module: nn.Module) -> None:
        self.head.find(module)
        super().prepare(module)

    def personal_parameters(self) -> Sequence[str]:
        return self.head.patterns
