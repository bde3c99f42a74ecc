"""The last updates of absent clients take their place: FedVARP (Jhunjhunwala, Sharma, Nagarkatti, Joshi, UAI 2022) and
MIFA (Gu, Huang, Zhang, Huang, NeurIPS 2021)."""

from collections.abc import Mapping
from typing import ClassVar

from torch import Tensor

from lightning_fed.strategies.server.server import ServerStrategy


class FedVARPStrategy(ServerStrategy):
    """``x <- x + u + mean_S (D_i - u_i)``, D_i a client's update, u_i its last one, u the mean of all N of them.

    The server keeps the u_i; nothing is sent besides. Settings are those of
    :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    shared, own = ("u",), ("u_i",)
    client_means: ClassVar[Mapping[str, str]] = {"u": "u_i"}
    needs_uniform_weights = True
    u: Tensor
    u_i: Tensor

    def server_step(self, rows: Tensor) -> None:
        news = self.news(rows)
        x = self.x + self.u + news
        self.u += len(self.contributors) / self.num_clients * news
        self.move_to(x)

    def news(self, rows: Tensor) -> Tensor:
        """Return ``mean_S (D_i - u_i)``, and store the new updates as u_i."""
        D = self.upload(rows) - self.x
        last = self.exchange.average(self.u_i, self.aggregation_weights())
        self.u_i += self.here * (self.updates(rows) - self.u_i)
        return D - last


class MIFAStrategy(FedVARPStrategy):
    """``x <- x + u``, u the mean of all N clients' last updates, however old; 0 before a client's first round.

    Settings are those of :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    def server_step(self, rows: Tensor) -> None:
        self.u += len(self.contributors) / self.num_clients * self.news(rows)
        self.move_to(self.x + self.u)
