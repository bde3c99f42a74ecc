"""The base of strategies whose server keeps one model per cluster.

Shapes: N = clients, C = clients on this rank, K = clusters, P = parameters, F = elements of float buffers.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from typing import Any, ClassVar, override

import numpy as np
import torch
from torch import Tensor

from lightning_fed.checks import check_counts
from lightning_fed.federation.algorithm import Algorithm
from lightning_fed.federation.checks.settings import listed_patterns
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.clients.parameters import names_like
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.plan.phases import Phase
from lightning_fed.federation.plan.randomness import Stream, permutation
from lightning_fed.strategies.personalized.personalized import PersonalizedStrategy, is_due
from lightning_fed.strategies.server.options import check_plain_mean
from lightning_fed.strategies.untrained import untrained_names


class ClusteredStrategy(PersonalizedStrategy):
    """Base class of clustered strategies (docs/strategies/clusters.md). The module holds the largest cluster's model.

    Args:
        num_clusters: number of server models, K.
        reinitialize: name patterns of the parameters in which the initial models differ; by default all. Cluster 0
            starts from the module, and the others from seeded shuffles of the elements of each such tensor.
        **personalized: see :class:`~lightning_fed.strategies.personalized.personalized.PersonalizedStrategy`.

    Attributes:
        cluster_rows: the parameters of the server's models, ``[K, P]``.
        cluster_buffers: their float buffers, ``[K, F]``.
        omega: each client's weights of the clusters, float64 ``[C, ..., K]``; a client's sum to 1.
    """

    shared: ClassVar[Sequence[str]] = ("cluster_rows", "cluster_buffers")
    own: Sequence[str] = ("omega",)
    has_consensus = False
    cluster_rows: Tensor
    cluster_buffers: Tensor
    omega: Tensor

    def __init__(
        self, *, num_clusters: int = 3, reinitialize: str | list[str] | None = None, **personalized: Any
    ) -> None:
        check_counts(num_clusters=num_clusters)
        self.num_clusters, self.reinitialize = num_clusters, listed_patterns(reinitialize, "reinitialize") or ["*"]
        super().__init__(**personalized)
        check_plain_mean(self, "it has one model per cluster", server_optimizer=self.server_optimizer)
        if self.evaluate in ("consensus", "both"):
            raise ValueError(f"{type(self).__name__} has no global model. Set evaluate to 'personal' or 'clients'.")

    # -------------------------------------------------------------------------------------- what an algorithm writes

    @property
    def num_sums(self) -> int:
        """How many float64 statistics travel with the models, in each direction."""
        return 0

    @abstractmethod
    def adapt(self) -> None:
        """Fit ``omega`` of the new clients to the current models, before an evaluation."""

    # ---------------------------------------------------------------------------------------------- what it is given

    def cluster(self, k: int) -> Model:
        """Views of a server model."""
        return Model(self.cluster_rows[k], self.cluster_buffers[k])

    def cluster_state_dict(self, k: int) -> dict[str, Tensor]:
        """Views of a server model's trainable parameters and float buffers, by name."""
        return self.parameters_in(self.cluster_rows[k]) | self.buffers_in(self.cluster_buffers[k])

    def cluster_of(self, client: int) -> int:
        """The cluster with the largest weight for a client of this rank."""
        return int(self.omega[self.bank.slot(client)].view(-1, self.num_clusters).sum(dim=0).argmax())

    def send(self, k: int, client: int, models: Model) -> None:
        """Copy a server model into a client's place in ``models``."""
        for matrix, vector in zip(models, self.cluster(k)):
            matrix[self.bank.slot(client)] = vector

    def update_clusters(self, models: Sequence[Model], *, by_membership: bool) -> None:
        """Average the contributors' ``models[k]`` into cluster k, optionally with weights proportional to ``omega``."""
        memberships = torch.zeros(self.num_clients, self.num_clusters, dtype=torch.float64)
        memberships[self.exchange.present] = self.omega.view(len(self.omega), -1, self.num_clusters).sum(dim=1).cpu()
        p = self.aggregation_weights()
        shares: np.ndarray = self.exchange.sum(memberships).numpy().T * p
        for k, weights in enumerate(shares if by_membership else [p] * self.num_clusters):
            for vector, matrix in zip(self.cluster(k), models[k]):
                if weights.any() and len(vector):
                    vector.copy_(self.exchange.average(matrix, weights / weights.sum(), vector.dtype))
        # Rounding keeps ties from depending on the device.
        largest = self.cluster(int(shares.sum(axis=1).round(4).argmax()))
        self.x, self.server_buffers = largest.parameters.clone(), largest.buffers.clone()

    # ---------------------------------------------------------------------------------------- what the engine calls

    @override
    def setup_distributed(self) -> None:
        if 0 < (trained := self.num_clients - self.new_clients) < self.num_clusters:
            raise ValueError(
                f"num_clusters={self.num_clusters} is more than the {trained} clients that train. Lower it, or raise "
                "num_clients."
            )
        super().setup_distributed()

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        if name == "omega":
            return zeros.new_full((self.num_clusters,), 1 / self.num_clusters, dtype=torch.float64)
        return super().initial_state(name, zeros)

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        self.cluster_rows = self.x.repeat(self.num_clusters, 1)
        self.cluster_buffers = self.server_buffers.repeat(self.num_clusters, 1)
        names = names_like(self.reinitialize, [layer.name for layer in self.bank.layers], "reinitialize")
        trained = {name for name, each in self.bank.named_parameters() if each.requires_grad} - {*self.bank.unfrozen}
        names = names & trained or names  # layers that are unfrozen later keep their pretrained weights
        for k in range(1, self.num_clusters):
            for index, (name, tensor) in enumerate(self.parameters_in(self.cluster_rows[k]).items()):
                if name in names:
                    used = tensor.any(dim=1) if tensor.dim() == 2 else ...  # an embedding's padding stays zero
                    order = permutation(tensor[used].numel(), Stream.MODEL, self.seed, k, index).to(tensor.device)
                    tensor[used] = tensor[used].flatten()[order].view_as(tensor[used])
        if self.num_clusters > 1 and bool((self.cluster_rows == self.x).all()):
            raise ValueError(
                f"The parameters {self.reinitialize} are constant, so all clusters would start from the same model. "
                "Initialize them randomly, or name others with reinitialize=."
            )

    def adaptation(self) -> list[Phase]:
        return []

    @property
    def adapts(self) -> bool:
        return self.new_clients > 0

    def _restore_untrained(self) -> None:
        """In place, and only if the clusters still differ in another layer."""
        fixed, initial = untrained_names(self), self.parameters_in(self.x)
        for named in map(self.parameters_in, self.cluster_rows[1:] if fixed else ()):
            if not all(torch.equal(named[name], initial[name]) for name in named.keys() - fixed):
                for name in named.keys() & fixed:
                    named[name].copy_(initial[name])

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        """Count the download of all models; a subclass puts those that a client trains in place."""
        if self.round == 0:  # only now do optimizers and hooks tell which other layers stay fixed
            self._restore_untrained()
        self.client_weights.begin_round(self.federation)
        exchange.count_download(self.cohort, self.num_clusters * self.bank.row_bytes + 8 * self.num_sums)

    def mix(self, rows: Tensor, exchange: Exchange) -> None:
        super().mix(rows, exchange)
        if self.adapts and is_due(self, self.personalize_every, self.round):
            self.adapt()
            self.adapted_in = self.round

    def mix_buffers(self, buffers: Tensor, exchange: Exchange) -> None:
        """They were averaged with their models."""

    def personal_model(self, client: int) -> Model:
        parameters, buffers = self.cluster(self.cluster_of(client))
        return Model(parameters.to(self.federation.rows.dtype, copy=True), buffers.clone())

    def starts(self, rows: Tensor) -> None:  # type: ignore[override]
        """Clients have no common starting point."""

    def overwrite(self, changed: Tensor, model: Tensor) -> None:
        """Only frozen parameters, such as a teacher's, can be written; all clusters get them."""
        masks = self.parameters_in(changed)
        if any(weight.requires_grad and masks[name].any() for name, weight in self.bank.named_parameters()):
            Algorithm.overwrite(self, changed, model)
        self.cluster_rows = torch.where(changed, model.to(self.cluster_rows), self.cluster_rows)
        super().overwrite(changed, model)

    def _averaged_buffers(self) -> list[Tensor]:
        return [self.server_buffers, self.cluster_buffers]

    def overwrite_buffers(self, changed: Tensor, buffers: Tensor) -> None:
        """Clusters keep the statistics that they have trained themselves."""
        is_common = torch.isclose(self.cluster_buffers, self.server_buffers)
        self.cluster_buffers = torch.where(changed & is_common, buffers.to(self.cluster_buffers), self.cluster_buffers)
        super().overwrite_buffers(changed, buffers)
