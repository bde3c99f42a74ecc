"""FedInit: a round starts beyond the server's model, away from where the client has last been.

Yan Sun, Li Shen, Dacheng Tao, "Understanding How Consistency Works in Federated Learning via Stage-wise Relaxed
Initialization", NeurIPS 2023.
"""

from typing import Any

from torch import Tensor

from lightning_fed.checks import check_numbers
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.server.server import ServerStrategy


class FedInitStrategy(ServerStrategy):
    """FedAvg from relaxed starts ``x + beta (x - y_i)``, where y_i is client i's own last result.

    Args:
        beta: extrapolation factor beyond the global model; 0 is FedAvg. 0.1 is the default of the authors' code.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    own = ("y_i",)
    y_i: Tensor
    supports_secure_aggregation = True

    def __init__(self, beta: float = 0.1, **server: Any) -> None:
        check_numbers("[0, inf)", beta=beta)
        super().__init__(**server)
        self.beta = beta

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        super().start_round(rows, buffers, exchange)
        rows += self.here * self.beta * (self.x - self.y_i)

    def server_step(self, rows: Tensor) -> None:
        self.y_i += self.here * (rows - self.y_i)
        self.move_to(self.upload(rows))

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        if name == "y_i":
            return self.bank.consensus[0][: len(zeros)].to(zeros)  # the first model, as in the authors' code
        return super().initial_state(name, zeros)

    def overwrite(self, changed: Tensor, model: Tensor) -> None:
        super().overwrite(changed, model)
        self.federation.state.overwrite("y_i", changed, model)
