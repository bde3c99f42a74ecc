"""FedAsync: every model that arrives is mixed into the server's at once."""

from typing import Any

from torch import Tensor

from lightning_fed.checks import check_numbers
from lightning_fed.federation.checks.settings import check_undecided
from lightning_fed.strategies.asynchronous.asynchronous import AsynchronousStrategy


class FedAsyncStrategy(AsynchronousStrategy):
    """``x <- (1 - a) x + a y_i``, ``a = alpha (1 + s)^-e`` for a model that is s versions old (Xie et al. 2019).

    Args:
        alpha: weight of a fresh client model. The paper uses 0.6.
        staleness_exponent: e, the exponent of the staleness discount; 0 disables it. The paper uses 0.5.
        **server: see :class:`~lightning_fed.strategies.asynchronous.asynchronous.AsynchronousStrategy`.
    """

    sends = "models"

    def __init__(self, alpha: float = 0.6, staleness_exponent: float = 0.5, **server: Any) -> None:
        check_numbers("(0, 1]", alpha=alpha)
        check_numbers("[0, inf)", staleness_exponent=staleness_exponent)
        check_undecided(
            server, weighting="models are weighted by alpha and staleness; use FedFixStrategy for client weights"
        )
        super().__init__(weighting="uniform", **server)
        self.alpha, self.staleness_exponent = alpha, staleness_exponent

    def server_step(self, models: Tensor) -> None:
        a = self.alpha * (1 + self.staleness.max()) ** -self.staleness_exponent
        self.move_to((1 - a) * self.x + a * self.collect(models))
