"""FedRep: clients fit their heads to a shared representation, then improve it (Collins et al., ICML 2021)."""

import glob
from typing import Any

from torch import nn

from lightning_fed.checks import check_counts
from lightning_fed.federation.plan.phases import Phase
from lightning_fed.strategies.personalized.fedper import FedPerStrategy


class FedRepStrategy(FedPerStrategy):
    """Each round trains the personal head with the body frozen, then the body with the head frozen (Algorithm 1).

    Args:
        head_epochs: length of the head's phase; ``local_epochs`` is that of the body's.
        **fedper: see :class:`~lightning_fed.strategies.personalized.fedper.FedPerStrategy`.
    """

    supports_secure_aggregation = True

    def __init__(self, *, head_epochs: int = 1, **fedper: Any) -> None:
        check_counts(head_epochs=head_epochs)
        super().__init__(**fedper)
        self.head_epochs = head_epochs

    def prepare(self, module: nn.Module) -> None:
        self._trainable = [name for name, parameter in module.named_parameters() if parameter.requires_grad]
        self._names = [name for name, _ in module.named_parameters()]
        super().prepare(module)

    def training(self) -> list[Phase]:
        body = [glob.escape(name) for name in self._names if name not in self.head.names]
        return [Phase("head", epochs=self.head_epochs, trains=self.head.patterns), Phase("body", trains=body)]
