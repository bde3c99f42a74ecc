"""pFedMe: personal models are proximal points of the clients' losses (Dinh et al., NeurIPS 2020)."""

from collections.abc import Mapping
from typing import Any, ClassVar

import numpy as np
from torch import Tensor, nn

from lightning_fed.checks import check_counts, check_numbers
from lightning_fed.federation.checks.settings import listed_rules
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.personalized.moreau import MoreauRule
from lightning_fed.strategies.personalized.personalized import PersonalizedStrategy


class PFedMeStrategy(PersonalizedStrategy):
    """Per minibatch, theta takes K steps on ``f(theta) + lam/2 ||theta - w||^2``, and w one towards theta.

    Args:
        lam: the regularization weight lambda.
        inner_steps: K.
        personal_lr: the learning rate of the inner steps. The module's optimizer takes the outer step.
        server_lr: beta; the server moves by this multiple of the mean update.
        **personalized: see :class:`~lightning_fed.strategies.personalized.personalized.PersonalizedStrategy`.
    """

    own = ("theta",)
    supports_fault_tolerance = True
    client_means: ClassVar[Mapping[str, str]] = {}
    theta: Tensor

    def __init__(
        self,
        *,
        lam: float = 15.0,
        inner_steps: int = 5,
        personal_lr: float = 0.05,
        server_lr: float = 1.0,
        **personalized: Any,
    ) -> None:
        check_numbers("(0, inf)", lam=lam, personal_lr=personal_lr, server_lr=server_lr)
        check_counts(inner_steps=inner_steps)
        if personal_lr * lam >= 2:
            raise ValueError(f"The inner steps diverge with {personal_lr=} and {lam=}. Keep their product below 2.")
        rules = listed_rules(personalized.pop("local_rule", None))
        super().__init__(local_rule=[MoreauRule(self, lam, inner_steps, personal_lr), *rules], **personalized)
        if rules and type(self).__init__ is PFedMeStrategy.__init__:  # for pickles, since it was removed above
            self._arguments["local_rule"] = [*rules]
        self.lam, self.inner_steps, self.personal_lr, self.server_lr = lam, inner_steps, personal_lr, server_lr

    def prepare(self, module: nn.Module) -> None:
        if not module.automatic_optimization:
            raise ValueError(
                "pFedMe does not support automatic_optimization=False. Return the loss from training_step."
            )
        super().prepare(module)

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        return self.bank.consensus[0][: len(zeros)].to(zeros) if name == "theta" else super().initial_state(name, zeros)

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        super().start_round(rows, buffers, exchange)
        self._restart(self.cohort)

    def start_phase(self, phase: str, rows: Tensor, exchange: Exchange) -> None:
        super().start_phase(phase, rows, exchange)
        self._restart(self.cohort_in(phase))

    def server_step(self, rows: Tensor) -> None:
        self.move_to(self.x + self.server_lr * (self.upload(rows) - self.x))

    def personal_model(self, client: int) -> Model:
        model = self.model_of(client)
        model.parameters[: len(self.x)] = self.theta[self.bank.slot(client)]
        return model

    def _restart(self, clients: np.ndarray) -> None:
        if self.is_elastic and not self.joint_batch.parts:  # a site keeps theta through the rounds that it has missed
            return
        for client in self.exchange.share_of(clients).tolist():
            self.theta[self.bank.slot(client)] = self.x
