"""HyperFL: clients share only a hypernetwork that generates their feature extractors (Guo et al., AAAI 2025)."""

import glob
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor, nn

from lightning_fed.checks import check_counts
from lightning_fed.federation.algorithm import AUXILIARY
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.plan.phases import Phase
from lightning_fed.strategies.personalized.fedrep import FedRepStrategy
from lightning_fed.strategies.personalized.hypernetwork import Hypernetwork, generate
from lightning_fed.strategies.personalized.step_changes import substituted
from lightning_fed.strategies.untrained import warn_of_untrained


class HyperFLStrategy(FedRepStrategy):
    """A client's body is ``h(v; phi)``. It trains its head, then its embedding v and phi; the server averages phi.

    Args:
        embedding_dim: the size of v.
        hidden_dim: hidden units of h, which is about ``hidden_dim + 1`` times the body's size. The authors use 128.
        **fedrep: see :class:`~lightning_fed.strategies.personalized.fedrep.FedRepStrategy`.
    """

    def __init__(self, *, embedding_dim: int = 64, hidden_dim: int = 16, **fedrep: Any) -> None:
        check_counts(embedding_dim=embedding_dim, hidden_dim=hidden_dim)
        super().__init__(**fedrep)
        self.embedding_dim, self.hidden_dim = embedding_dim, hidden_dim

    def prepare(self, module: nn.Module) -> None:
        super().prepare(module)
        self._shapes = {
            name: module.get_parameter(name).shape for name in self._trainable if name not in self.head.names
        }

    def auxiliary_module(self, module: nn.Module) -> nn.Module:
        body = {name: module.get_parameter(name) for name in self._shapes}
        return Hypernetwork(body, self.embedding_dim, self.hidden_dim)

    def personal_parameters(self) -> Sequence[str]:
        return [*map(glob.escape, self._trainable), f"{AUXILIARY}.embedding"]

    def training(self) -> list[Phase]:
        return [super().training()[0], Phase("hypernetwork", trains=f"{AUXILIARY}.*")]

    def run_training_step(self, step: Callable[[], Any], batch: Any, context: dict[str, Tensor]) -> Any:
        assert self.lightning_module is not None
        body = generate(dict(self.auxiliary_model.named_parameters(AUXILIARY)), self._shapes)
        with substituted(self.lightning_module, body):
            return step()

    def server_step(self, rows: Tensor) -> None:
        super().server_step(rows)
        self._generate_bodies()

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        super().start_round(rows, buffers, exchange)
        warn_of_untrained(self, "The hypernetwork", self._shapes)
        if self.round < self.federation.position.first_round:  # a missed round has no server step
            self._generate_bodies()

    def _generate_bodies(self) -> None:
        for client, row in zip(self.bank.present, self.models_named().parameters):  # the module gets their mean
            row[len(self.x) :] = self.personal_model(client).parameters[len(self.x) :]

    def personal_model(self, client: int) -> Model:
        model = super().personal_model(client)
        parameters = self.parameters_in(model.parameters)
        for name, weight in generate(parameters, self._shapes).items():
            parameters[name].copy_(weight)
        return model
