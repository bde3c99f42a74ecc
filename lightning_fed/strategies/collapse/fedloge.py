"""FedLoGe: a fixed sparse classifier trains the backbone, and realigned heads predict (Xiao et al., ICLR 2024)."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.nn.functional import cross_entropy, linear, normalize

from lightning_fed.checks import check_flags, check_numbers
from lightning_fed.federation.algorithm import AUXILIARY
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.collapse.sparse_etf import sparse_etf
from lightning_fed.strategies.distillation.prototypes import UNKNOWN_CLASS
from lightning_fed.strategies.personalized.class_aware import ClassAwareStrategy
from lightning_fed.strategies.personalized.personalized import PersonalizedStrategy
from lightning_fed.strategies.personalized.step_changes import with_term

GLOBAL_NORM = 1.7  # of the class vectors of the realigned global head


class FedLoGeStrategy(ClassAwareStrategy, PersonalizedStrategy):
    """The backbone trains through a fixed M; the module's head W and a local head L train on detached features.

    Args:
        sparsity: the share of zeros in M.
        norm: the norm of M's class vectors, which scales the backbone's gradients.
        mask_absent: whether a client's model never predicts the classes that its training data lacks.
        **personalized: see ``PersonalizedStrategy`` and ``ClassAwareStrategy``.
    """

    shared = ("M",)
    supports_fault_tolerance = True
    M: Tensor

    def __init__(
        self, *, sparsity: float = 0.6, norm: float = 1.0, mask_absent: bool = True, **personalized: Any
    ) -> None:
        check_numbers("[0, 1)", sparsity=sparsity)
        check_numbers("(0, inf)", norm=norm)
        check_flags(mask_absent=mask_absent)
        super().__init__(**personalized)
        self.sparsity, self.norm, self.mask_absent = sparsity, norm, mask_absent

    def auxiliary_module(self, module: nn.Module) -> nn.Module:
        if self.mask_absent and not self.head.has_bias:
            raise ValueError("A head without a bias cannot exclude a client's absent classes. Set mask_absent=False.")
        return nn.Linear(self.head.linear.in_features, self.num_classes, self.head.has_bias)

    def personal_parameters(self) -> Sequence[str]:
        return [f"{AUXILIARY}.*"]

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        make = partial(sparse_etf, self.num_classes, self.head.linear.in_features, self.sparsity, self.server_random())
        self.M = self.norm * self.federation.ranks.lockstep.of_first(make).to(self.x)
        for first in self.federation.ranks.first_entered("classifier", self.M.tolist()).values():
            self.M = self.M.new_tensor(first)  # fault-tolerant sites each compute one, and may round differently

    def run_training_step(self, step: Callable[[], Any], batch: Any, context: dict[str, Tensor]) -> Any:
        output, tap, y = self.head.run(step, batch, lambda h, logits: linear(h, self.M.to(h)))
        h, L = tap.features.detach(), self.auxiliary_model
        return with_term(output, cross_entropy(self.head.linear(h), y) + cross_entropy(L(h.to(L.weight)), y))

    def consensus(self, rows: Tensor, exchange: Exchange) -> Tensor:
        model = super().consensus(rows, exchange).clone()
        if self.round:
            W, _ = self.head_in(model)
            W.copy_(GLOBAL_NORM * normalize(W))
        return model

    def personal_model(self, client: int) -> Model:
        model = super().personal_model(client)
        n = self.label_counts[self.bank.slot(client)].to(model.parameters.device)
        named, (W, b) = self.parameters_in(model.parameters), self.head_in(model.parameters)
        b = (b + named.get(f"{AUXILIARY}.bias", 0)).masked_fill((n == 0) & n.any() & self.mask_absent, UNKNOWN_CLASS)
        self.head.write(named, W + W * named[f"{AUXILIARY}.weight"].norm(dim=1, keepdim=True), b)
        return model
