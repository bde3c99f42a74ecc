"""IFCA: each client trains the cluster model with the lowest loss on its data (Ghosh et al., NeurIPS 2020)."""

from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from lightning_fed._lightning import LightningModule
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.second_pass import training_loss
from lightning_fed.strategies.clusters.clustered import ClusteredStrategy

INDEX_BYTES = 8


class IFCAStrategy(ClusteredStrategy):
    """The iterative federated clustering algorithm with model averaging. A model that nobody chooses stays unchanged.

    The arguments are those of :class:`~lightning_fed.strategies.clusters.clustered.ClusteredStrategy`.
    """

    def prepare(self, module: nn.Module) -> None:
        if not module.automatic_optimization:
            raise ValueError("IFCAStrategy compares the losses that training_step returns. Use automatic optimization.")
        super().prepare(module)

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        super().start_round(rows, buffers, exchange)
        self.choose(self.cohort)
        for client in exchange.share_of(self.cohort).tolist():
            self.send(self.cluster_of(client), client, self.models_named())

    def server_step(self, rows: Tensor) -> None:
        self.exchange.count_upload(self.contributors, self.bank.row_bytes + INDEX_BYTES)
        self.update_clusters([self.models_named()] * self.num_clusters, by_membership=True)

    def choose(self, clients: np.ndarray) -> None:
        """Put all of each client's weight on ``argmin_k F_i(x_k)``."""
        if mine := self.exchange.share_of(clients).tolist():
            models = map(self.cluster, range(self.num_clusters))
            losses = torch.stack([self.each_client(loss_of, x, mine, buffers) for x, buffers in models], dim=1)
            own = losses.nan_to_num(torch.inf).argmin(dim=1)  # replicas differ in BatchNorm statistics
            choices = self.federation.ranks.of_client.of_first(lambda: own)
            self.omega[[*map(self.bank.slot, mine)]] = torch.eye(self.num_clusters).to(self.omega)[choices]

    @property
    def adapts(self) -> bool:
        return True

    def adapt(self) -> None:
        self.choose(np.arange(self.num_clients))


def loss_of(module: LightningModule, batch: Any) -> Tensor:
    """The module's training loss; 0 for a minibatch that it skips."""
    with module.trainer.precision_plugin.train_step_context():
        loss = training_loss(module, batch)
    return torch.zeros((), dtype=torch.float64, device=module.device) if loss is None else loss.double()
