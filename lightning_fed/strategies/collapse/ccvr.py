"""CCVR: the server calibrates the classifier on virtual features (Luo et al., NeurIPS 2021)."""

from typing import Any, Literal, override

import numpy as np
import torch
from torch import Tensor

from lightning_fed.checks import check_counts, check_counts_or, check_numbers
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.collapse.calibration import calibrate
from lightning_fed.strategies.collapse.calibration_warnings import warn_of_uncalibrated_result, warn_of_written_head
from lightning_fed.strategies.collapse.moments import MomentStrategy
from lightning_fed.strategies.personalized.personalized import is_due


class CCVRStrategy(MomentStrategy):
    """FedAvg, whose evaluated and saved model has a head that is retrained on draws from ``N(mu_c, Sigma_c)``.

    Args:
        draws: virtual features per class.
        calibration_epochs: passes of SGD over them.
        calibration_lr: its learning rate.
        calibrate_every: besides after the last round: before each ``"validation"``, or every so many rounds.
        **server: see :class:`~lightning_fed.strategies.personalized.class_aware.ClassAwareStrategy`.
    """

    shared = ("calibrated", "calibrated_after")
    calibrated: Tensor  # the global model with the calibrated head
    calibrated_after: int  # so many rounds

    def __init__(
        self,
        *,
        draws: int = 100,
        calibration_epochs: int = 100,
        calibration_lr: float = 0.01,
        calibrate_every: int | Literal["validation", "end"] = "end",
        **server: Any,
    ) -> None:
        check_counts(draws=draws, calibration_epochs=calibration_epochs)
        check_numbers("(0, inf)", calibration_lr=calibration_lr)
        if calibrate_every != "end":
            check_counts_or("validation", calibrate_every=calibrate_every)
        super().__init__(**server)
        self.draws, self.calibration_epochs, self.calibration_lr = draws, calibration_epochs, calibration_lr
        self.calibrate_every = calibrate_every

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        return -1 if name == "calibrated_after" else super().initial_state(name, zeros)

    def after_averaging(self) -> None:
        if is_due(self, self.calibrate_every, self.round):
            sums, _ = self.collect_moments(np.arange(self.num_clients))
            head = self.head_in(self.x)[: len(self.head.names)]
            settings = self.draws, self.calibration_epochs, self.calibration_lr, self.server_random(self.round)
            self.calibrated, self.calibrated_after = self.x.clone(), self.round + 1
            fitted = self.federation.ranks.of_first(lambda: calibrate(head, sums, *settings))
            self.head.write(self.parameters_in(self.calibrated), fitted[0], fitted[-1])

    def consensus(self, rows: Tensor, exchange: Exchange) -> Tensor:
        return (self.calibrated if self.calibrated_after == self.round else self.x).to(rows.dtype)

    def global_model_for(self, client: int) -> Model:
        model = super().global_model_for(client)
        model.parameters[: len(self.x)] = self.consensus(self.federation.rows, self.exchange)
        return model

    def overwrite(self, changed: Tensor, model: Tensor) -> None:
        warn_of_written_head((self.calibrated != self.x) & (self.calibrated_after == self.round), changed, model)
        super().overwrite(changed, model)
        self.calibrated = torch.where(changed, self.x, self.calibrated)

    @override
    def on_train_end(self) -> None:
        super().on_train_end()
        warn_of_uncalibrated_result(self._connected_module.trainer, self.round in (0, self.calibrated_after))
