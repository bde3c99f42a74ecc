"""FedP3: clients train a pruned model, and return only a few of its layers (Yi et al., ICLR 2024)."""

from collections.abc import Sequence
from typing import Any

from torch import Tensor, nn

from lightning_fed.checks import check_counts, check_flags, check_numbers
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.layer_search import forward_positions, in_order
from lightning_fed.strategies.personalized.head import Head, Patterns
from lightning_fed.strategies.submodels.sizes import bitmap_bytes, keep_directions, largest
from lightning_fed.strategies.submodels.submodel import Part, SubModelStrategy


class FedP3Strategy(SubModelStrategy):
    """A client receives its own layers whole and the others pruned, trains all, and uploads the former.

    Args:
        layers_per_client: consecutive layers (weights with the vectors after them) that a client uploads; 2 is OPU2.
        density: the fraction of the other layers' weights that it receives, by magnitude.
        head: the classifier; by default the output layer.
        personal_head: whether each client keeps its head, as in the authors' code, or all clients exchange it whole.
        **submodel: see :class:`~lightning_fed.strategies.submodels.submodel.SubModelStrategy`.
    """

    def __init__(
        self,
        *,
        layers_per_client: int = 2,
        density: float = 0.9,
        head: Patterns = None,
        personal_head: bool = False,
        **submodel: Any,
    ) -> None:
        check_counts(layers_per_client=layers_per_client)
        check_numbers("(0, 1]", density=density)
        check_flags(personal_head=personal_head)
        super().__init__(**submodel)
        self.layers_per_client, self.density = layers_per_client, density
        self.head, self.personal_head = Head(head), personal_head

    def prepare(self, module: nn.Module) -> None:
        self.head.find(module)
        self._positions = forward_positions(module)

    def personal_parameters(self) -> Sequence[str]:
        return self.head.patterns if self.personal_head else ()

    def personal_model(self, client: int) -> Model | None:
        return self.model_of(client) if self.evaluate == "personal" else None

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        self._layers: list[list[str]] = []
        for layer in (x for x in in_order(self.bank.layers, self._positions) if x.name not in self.head.names):
            if len(layer.shape) > 1 or not self._layers:
                self._layers.append([])
            self._layers[-1].append(layer.name)
        if (least := -(-len(self._layers) // self.num_clients)) > self.layers_per_client:
            raise ValueError(
                f"With layers_per_client={self.layers_per_client}, {self.num_clients} clients never upload some of "
                f"the {len(self._layers)} layers. Set it to {least} or more."
            )

    def uploaded_by(self, client: int) -> set[str]:
        """The names of the head and of a client's own layers. The clients' first layers are evenly spaced."""
        first = client * len(self._layers) // self.num_clients
        layers = (self._layers[first:] + self._layers[:first])[: self.layers_per_client]
        return {*self.head.names}.union(*layers)

    def select(self, client: int) -> Part:
        whole, own, index_bytes = self.whole(), self.uploaded_by(client), 0
        received, sent = self.parameters_in(pruned := whole.received.clone()), self.parameters_in(whole.sent)
        for name, weight in self.parameters_in(self.x).items():
            sent[name].fill_(name in own)
            if name not in own and weight.dim() > 1 and self.density < 1:
                received[name].copy_(largest(weight, self.density))
                index_bytes += bitmap_bytes(weight)
        keep_directions(received, self.parameters_in(self.x))
        return Part(pruned, whole.sent, whole.buffers, index_bytes)
