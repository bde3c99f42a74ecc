"""Network lasso by ADMM (Hallac, Leskovec, Boyd; KDD 2015). C = clients on this rank, D = largest degree."""

from typing import Any, Literal

import numpy as np
from torch import Tensor

from lightning_fed.checks import check_numbers
from lightning_fed.federation.algorithm import Local
from lightning_fed.federation.checks.settings import check_undecided
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.strategies.gossip.received import by_sender
from lightning_fed.topology import Topology, TopologyName, as_topology, static_neighbors
from lightning_fed.topology.mixing_matrix import restrict


class NetworkLassoStrategy(FederatedStrategy):
    """Minimizes ``sum_i f_i(x_i) + lam sum_ij w_ij ||x_i - x_j||``, so that groups of neighbors get equal models.

    Args:
        topology: a static, undirected topology. All ``w_ij`` are 1, or those of a ``GraphFile`` with ``mixing="file"``.
        lam: weight of the penalty. 0 decouples the clients, and large values give them one model.
        rho: ADMM penalty. SGD needs a learning rate well below ``2 / (rho D)``.
        evaluate: what is validated; by default the clients' own models.
        **federation: see :class:`~lightning_fed.federation.strategy.FederatedStrategy`.
    """

    own = ("z", "u", "target")  # a copy and a scaled dual per edge, [C, D, P]; the sum of z - u, [C, P]
    _has_stateful_clients = _is_personalized = True
    u: Tensor
    z: Tensor
    target: Tensor

    def __init__(
        self, topology: Topology | TopologyName = "ring", *, lam: float = 0.1, rho: float = 0.1,
        evaluate: Literal["consensus", "clients", "both", "personal"] = "clients", **federation: Any,
    ) -> None:  # fmt: skip
        check_numbers("[0, inf)", lam=lam)
        check_numbers("(0, inf)", rho=rho)
        check_undecided(federation, float_buffers="each client keeps the statistics of its own model")
        super().__init__(evaluate=evaluate, float_buffers="local", **federation)
        self.topology, self.lam, self.rho = as_topology(topology), lam, rho

    def initial_state(self, name: str, zeros: Tensor) -> Tensor:
        self.neighbors = static_neighbors(self.topology, self.num_clients, type(self).__name__)
        D = max(map(self.neighbors.degree, range(self.num_clients)))
        return zeros if name == "target" else zeros.expand(D, -1)

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        for slot, degree in enumerate(map(self.neighbors.degree, exchange.clients)):
            self.z[slot, :degree], self.target[slot] = rows[slot], degree * rows[slot].to(self.target)

    def overwrite(self, changed: Tensor, model: Tensor) -> None:
        """Do nothing: the edges' copies follow a write as they follow a local step."""

    def correct(self, g: Tensor, y: Tensor, local: Local) -> None:
        degrees = y.new_tensor([[self.neighbors.degree(client)] for client in local.clients])
        g += self.rho * (degrees * y - self.target[local.slots])

    def mix(self, rows: Tensor, exchange: Exchange) -> None:
        W = self.topology.sparse_weights(self.num_clients)
        here = np.isin(np.arange(self.num_clients), self.cohort)
        x = by_sender(exchange.rows_of(rows, restrict(W, here)))
        for i in exchange.share_of(self.cohort).tolist():
            z, u = self.z[self.bank.slot(i)], self.u[self.bank.slot(i)]
            for edge, j in enumerate(self.neighbors.of(i)):
                if here[j]:
                    p, q = x[i] + u[edge], x[j] - u[edge]  # u_ji = -u_ij, so only models are sent
                    bound = self.lam / self.rho * (float(W[i, j]) if self.topology.mixing == "file" else 1)
                    share = (bound / (p - q).norm()).nan_to_num(0).clamp(max=0.5)  # 1 - theta
                    u[edge] = share * (p - q)
                    z[edge] = p - u[edge]
            self.target[self.bank.slot(i)] = (z - u).sum(dim=0)
