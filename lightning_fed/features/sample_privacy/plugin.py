"""Selected by ``sample_privacy``."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, cast

from lightning_fed._lightning import LightningModule, Trainer, TrainerFn
from lightning_fed.features.sample_privacy.checks import log_with_warning
from lightning_fed.features.sample_privacy.dp_sgd import DPSGD
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.plan.joint_batch import ClientBatch, JointBatch
from lightning_fed.federation.privacy_options import SampleLevelPrivacy
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.federation.strategy import FederatedStrategy


def mechanism_of(federation: Federation) -> DPSGD:
    return cast(DPSGD, federation.local_privacy)


class PrivateFit(Fit):
    """Only the transfer hooks may change the minibatches."""

    def _load(self, batch: JointBatch) -> None:
        """The Poisson loader has read the samples."""

    def _show(self, batch: JointBatch) -> Any:
        mechanism_of(self.federation).record_minibatches(batch)
        return super()._show(batch)

    def _transfer(self, batch: JointBatch) -> None:
        mechanism_of(self.federation).begin_step(batch)
        super()._transfer(batch)
        mechanism_of(self.federation).record_minibatches(batch)

    def worker_results(self) -> dict[str, Any]:
        return super().worker_results() | {"accountants": mechanism_of(self.federation).accountants}

    def take_worker_results(self, trainer: Trainer, results: dict[str, Any]) -> None:
        super().take_worker_results(trainer, results)
        if trainer.state.fn == TrainerFn.FITTING:
            mechanism_of(self.federation).continue_with(results["accountants"], trainer.lightning_module)


class PrivateLocalStep(LocalStep):
    """Its random numbers are secret, and what it logs is discarded."""

    def __init__(self, federation: Federation, module: LightningModule) -> None:
        super().__init__(federation, module)
        self._seed = mechanism_of(federation).seed
        self.logs.mute(direct=log_with_warning)

    def _step_of(self, part: ClientBatch, step: Callable[..., Any]) -> Callable[..., Any]:
        return partial(mechanism_of(self.federation).training_step, part, super()._step_of(part, step))


def configure(strategy: FederatedStrategy) -> None:
    strategy.federation.local_privacy = DPSGD(cast(SampleLevelPrivacy, strategy.sample_privacy), strategy)


def overrides(strategy: FederatedStrategy) -> list[type]:
    return [PrivateFit, PrivateLocalStep]


def extensions(strategy: FederatedStrategy) -> list[Extension]:
    return [mechanism_of(strategy.federation)]
