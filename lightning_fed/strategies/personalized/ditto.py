"""Ditto: personal models that are regularized towards FedAvg's global model (Li et al., ICML 2021)."""

from typing import Any

from torch import Tensor

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.checks import check_counts, check_numbers, given
from lightning_fed.federation.algorithm import Local
from lightning_fed.federation.plan.phases import Phase
from lightning_fed.strategies.personalized.fine_tuning_effects import FineTuningEffects
from lightning_fed.strategies.personalized.personalized import PersonalizedStrategy


class DittoStrategy(PersonalizedStrategy):
    """A sampled client trains the global model x as in FedAvg, and its personal model on ``F(v) + lam/2 ||v - x||^2``.

    Args:
        lam: the regularization weight lambda; 0 is local training. The paper chooses among 0.1, 1 and 2.
        personal_epochs: length of the personal model's phase; by default that of the global model's.
        **personalized: see :class:`~lightning_fed.strategies.personalized.personalized.PersonalizedStrategy`.
    """

    extra_models, evaluated = ("personal",), "personal"
    supports_fault_tolerance = True
    supports_secure_aggregation = True

    def __init__(self, *, lam: float = 0.1, personal_epochs: int | None = None, **personalized: Any) -> None:
        check_numbers("[0, inf)", lam=lam)
        check_counts(**given(personal_epochs=personal_epochs))
        super().__init__(**personalized)
        self.lam, self.personal_epochs = lam, personal_epochs

    def training(self) -> list[Phase]:
        return [Phase("global"), Phase("personal", model="personal", epochs=self.personal_epochs)]

    def on_train_start(self) -> None:
        super().on_train_start()
        FineTuningEffects(self.fit, self._connected_module.trainer, "personal")

    def correct(self, g: Tensor, y: Tensor, local: Local) -> None:
        g.add_(y, alpha=self.lam).sub_(self.x, alpha=self.lam)  # g + lambda (v - x)

    def overwrite(self, changed: Tensor, model: Tensor) -> None:
        super().overwrite(changed, model)
        rank_zero_warn("An epoch hook has changed only Ditto's global model. on_train_batch_end reaches both models.")

    @property
    def corrects(self) -> bool:
        return self.lam > 0 and self.phases[self.joint_batch.phase] != "global"
