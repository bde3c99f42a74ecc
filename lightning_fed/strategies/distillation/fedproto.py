"""FedProto: clients exchange class prototypes instead of models (Tan et al., AAAI 2022)."""

from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor

from lightning_fed.checks import check_numbers
from lightning_fed.strategies.distillation.prototypes import PrototypeStrategy
from lightning_fed.strategies.personalized.step_changes import with_term


class FedProtoStrategy(PrototypeStrategy):
    """The local loss gains ``lam MSE(h, G_y)``, where h are the features and G_y is the global prototype of the label.

    Args:
        lam: the weight lambda of that term; 0 is local training.
        **prototypes: see :class:`~lightning_fed.strategies.distillation.prototypes.PrototypeStrategy`.
    """

    supports_fault_tolerance = True

    def __init__(self, *, lam: float = 1.0, **prototypes: Any) -> None:
        check_numbers("[0, inf)", lam=lam)
        super().__init__(**prototypes)
        self.lam = lam

    def context(self, clients: Sequence[int], slots: slice | list[int]) -> dict[str, Tensor]:
        return {"G": self.G.expand(len(clients), -1, -1), "known": self.known.expand(len(clients), -1)}

    def run_training_step(self, step: Callable[[], Any], batch: Any, context: dict[str, Tensor]) -> Any:
        output, tap, y = self.head.run(step, batch)
        distances = (tap.features - context["G"][y]).square().mean(dim=1)
        return with_term(output, self.lam * (context["known"][y] * distances).mean())
