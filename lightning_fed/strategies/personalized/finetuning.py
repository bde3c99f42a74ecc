"""The two baselines of personalization: training alone, and fine-tuning FedAvg's global model."""

from typing import override

from torch import Tensor
from torch.optim.lr_scheduler import ReduceLROnPlateau

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed.federation.checks.schedule_warnings import step_schedulers
from lightning_fed.federation.federation import Federation
from lightning_fed.strategies.personalized.personalized import PersonalizedStrategy


class FineTunedFedAvgStrategy(PersonalizedStrategy):
    """FedAvg, whose global model each client fine-tunes on its own data before it is evaluated.

    Fine-tuning has no effect on the global model. The arguments, among them ``finetune_epochs``, are those of
    :class:`~lightning_fed.strategies.personalized.personalized.PersonalizedStrategy`.
    """

    extra_models, evaluated, fine_tunes_all = ("personal",), "personal", True
    supports_fault_tolerance = True
    supports_secure_aggregation = True


class LocalTrainingStrategy(PersonalizedStrategy):
    """Each client trains alone, from the common initial model, and nothing is sent.

    The arguments are those of :class:`~lightning_fed.strategies.personalized.personalized.PersonalizedStrategy`.
    """

    sends_model, has_consensus, may_skip_updates = False, False, True
    supports_fault_tolerance = True

    @override
    def on_train_start(self) -> None:
        super().on_train_start()
        warn_of_common_schedule(self.federation, self._connected_module.trainer)

    def server_step(self, rows: Tensor) -> None:
        if self.is_elastic:  # wait for the running sites: one that falls behind would skip the rounds of the others
            self.exchange.average(rows.new_zeros(len(rows), 1), self._weights_in(None))


def warn_of_common_schedule(federation: Federation, trainer: Trainer) -> None:
    """For clients that are meant to train as if alone."""
    sampler, schedulers = federation.sampler, [config.scheduler for config in trainer.lr_scheduler_configs]
    steps = {*map(sampler.work.optimizer_steps_per_round, sampler.sizes)}
    if federation.num_clients > 1 and any(isinstance(each, ReduceLROnPlateau) for each in schedulers):
        problem = "ReduceLROnPlateau follows the mean over clients, so each client's rate depends on the others' data"
    elif len(steps) > 1 and step_schedulers(trainer):
        problem = "A per-step scheduler follows the largest client, so smaller ones skip some of its rates"
    else:
        return
    rank_zero_warn(f"{problem}. For results equal to separate fits, schedule by epoch.")
