"""The base of strategies that serve each client with a model of its own, and that adapt a model to new clients."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Literal, override

import numpy as np
from torch import Tensor, nn

from lightning_fed._lightning import Trainer, TrainerFn, rank_zero_warn
from lightning_fed.checks import check_counts, check_counts_or, check_numbers, given
from lightning_fed.constraints import OptionConstraints
from lightning_fed.federation.checks.settings import check_undecided
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.clients.places import CONTENTS
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.plan.phases import MAIN, Phase
from lightning_fed.strategies.personalized.fine_tuning_effects import FineTuningEffects
from lightning_fed.strategies.server.server import ServerStrategy


class PersonalizedStrategy(ServerStrategy):
    """Base class of personalized strategies (docs/strategies/personalization.md). By default the server averages.

    Args:
        new_clients: how many clients, the last ones, take no part in training. They adapt the global model before an
            evaluation, and are logged separately.
        finetune_epochs: length of that adaptation, and of all clients' fine-tuning in methods that have one.
        finetune_lr: its learning rate; by default the optimizer's, at the peak of any schedule.
        personalize_every: when it runs, besides after the last round: before each ``"validation"``, only at the
            ``"end"``, or every so many rounds.
        evaluate: by default each client's model on its own data; see
            :class:`~lightning_fed.federation.strategy.FederatedStrategy`.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.

    Attributes:
        evaluated: the client model that is evaluated and exported. Of the main model, that is the global model with
            the client's personalized parameters.
        fine_tunes_all: whether all clients run :meth:`adaptation`, or only the new ones.
    """

    shared: ClassVar[Sequence[str]] = ("adapted_in", "initial_own")
    client_means: ClassVar[Mapping[str, str]] = {}
    evaluated: ClassVar[str] = MAIN
    fine_tunes_all: ClassVar[bool] = False
    _is_personalized = True
    adapted_in: int  # the last round that ended with an adaptation
    initial_own: Tensor  # the personalized parameters that new clients start from

    def __init__(
        self,
        *,
        new_clients: int = 0,
        finetune_epochs: int = 1,
        finetune_lr: float | None = None,
        personalize_every: int | Literal["validation", "end"] = "validation",
        evaluate: Literal["consensus", "clients", "both", "personal"] = "personal",
        **server: Any,
    ) -> None:
        check_counts(0, new_clients=new_clients)
        check_counts(finetune_epochs=finetune_epochs)
        check_numbers("(0, inf)", **given(finetune_lr=finetune_lr))
        if personalize_every != "end":
            check_counts_or("validation", personalize_every=personalize_every)
        if not self.sends_model:
            unused = ("weighting", "server_optimizer", "max_update_norm", "robust", "attack")
            check_undecided(given(**server), **dict.fromkeys(unused, "it aggregates no models, so remove this"))
            if evaluate in ("consensus", "both"):
                raise ValueError(f"{type(self).__name__} has no global model. Set evaluate to 'personal' or 'clients'.")
        super().__init__(evaluate=evaluate, **server)
        self.new_clients, self.finetune_epochs, self.personalize_every = new_clients, finetune_epochs, personalize_every
        self.finetune_lr = finetune_lr

    def option_constraints(self) -> list[OptionConstraints]:
        """The constraints that the compatibility check applies to the options."""
        return [
            OptionConstraints(type(self).__name__, breaks={"one_update": "leave out {it}"}),
            *super().option_constraints(),
        ]

    # -------------------------------------------------------------------------------------- what an algorithm writes

    def training(self) -> list[Phase]:
        """The phases before the aggregation."""
        return [Phase("local steps")]

    def adaptation(self) -> list[Phase]:
        """The phases after the aggregation; the model of the first starts as the global model."""
        trains = self.personal_parameters() or None
        return [Phase("adaptation", model=self.evaluated, epochs=self.finetune_epochs, trains=trains, after_mix=True)]

    def server_step(self, rows: Tensor) -> None:
        self.move_to(self.upload(rows))

    def personal_model(self, client: int) -> Model:
        if self.fine_tunes_all and not self.is_adapted:
            return self.global_model_for(client)
        is_global = self.evaluated == MAIN and self.sends_model
        return self.global_model_for(client) if is_global else self.model_of(client, self.evaluated)

    # ---------------------------------------------------------------------------------------- what the engine calls

    @property
    def keeps_rows(self) -> bool:
        return True

    @property
    def adapts(self) -> bool:
        """Whether any client adapts the global model before it is evaluated."""
        return self.federation.phases[-1].after_mix

    @property
    def is_adapted(self) -> bool:
        """Whether clients have adapted the current global model."""
        return self.adapted_in >= max(self.round - 1, 0)

    def prepare(self, module: nn.Module) -> None:
        self.phases = self.training() + (self.adaptation() if self.new_clients or self.fine_tunes_all else [])

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        if name == "initial_own":
            return self.bank.consensus[0][len(zeros) :].to(zeros, copy=True)
        return -1 if name == "adapted_in" else super().initial_state(name, zeros)

    def clients_after_mix(self, round: int, num_clients: int) -> np.ndarray:
        first = 0 if self.fine_tunes_all else num_clients - self.new_clients
        return np.arange(first if is_due(self, self.personalize_every, round) else num_clients, num_clients)

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        if self.fine_tunes_all and self.adapted_in >= 0 and self.round == self.federation.epoch_start:
            self.bank.own.take_written()  # a collection that no epoch hook has emptied may be a history that steps read
            self._warn_of_changes([name.removesuffix(CONTENTS) for name in self.bank.own.results()])
        if self.adapted_in >= 0 and self.is_adapted and not is_due(self, self.personalize_every, self.round - 1):
            self.adapted_in = -1  # that round was the last one of a shorter fit
        super().start_round(rows, buffers, exchange)

    def start_phase(self, phase: str, rows: Tensor, exchange: Exchange) -> None:
        """Like an evaluation, the download before an adaptation is not counted as communication."""
        first = next((each for each in self.federation.phases if each.after_mix), None)
        if first is None or phase != first or self.round + 1 < self.federation.position.first_round:
            return
        if self.personalize_every != "end":
            self._warn_of_running_state()
        self.adapted_in, models = self.round, self.models_named(first.model)
        for client in exchange.share_of(self.cohort_in(phase)).tolist():
            start = self.global_model_for(client)
            if client >= self.federation.num_trained:
                start.parameters[len(self.x) :] = self.initial_own
            for matrix, vector in zip(models, start):
                matrix[self.bank.slot(client)] = vector
            self.federation.state.models.copy_main_counters(self.bank.slot(client))

    def _warn_of_running_state(self) -> None:
        if self.federation.sources is not None and self.federation.sources.has_streams and self.adapted_in >= 0:
            rank_zero_warn(
                "Fine-tuning also consumes minibatches of a stream, so later rounds read other ones, depending on how "
                "often clients are fine-tuned. Use map-style datasets, or personalize_every='end' in a single fit."
            )
        kept = [name for name in self.bank.counters.names if not name.endswith("num_batches_tracked")]
        kept += self.bank.buffers.names if self.float_buffers == "local" else ()
        if kept and self.new_clients and self.evaluated == MAIN and self.adapted_in >= 0:
            rank_zero_warn(
                f"Fine-tuning also continues a new client's {kept[:3]} from its previous adaptation. If steps change "
                "these buffers, its scores depend on how often it adapts: set personalize_every='end'."
            )
        self._warn_of_changes(self.bank.own.running_state())

    def _warn_of_changes(self, names: list[str]) -> None:
        if self.adapts and names:
            rank_zero_warn(
                f"Fine-tuning also changes {names[:3]}, which a client keeps, so later results depend on how "
                "often clients are fine-tuned. Keep such state in buffers, or fine-tune only after the last round "
                "(personalize_every='end', in a fit that is not continued)."
            )

    @override
    def setup_distributed(self) -> None:
        if self.is_elastic and self.supports_fault_tolerance and self.federation.policy.data != "own":
            raise ValueError(
                f"{type(self).__name__} supports on_peer_loss='drop' only with data='own', where each site saves and "
                "evaluates its personal model. On shared data, use on_peer_loss='raise'."
            )
        super().setup_distributed()

    @override
    def on_train_start(self) -> None:
        super().on_train_start()
        trainer, fine_tunes = self._connected_module.trainer, self.federation.phases[-1].after_mix
        if not (fine_tunes or self.new_clients) and (self.finetune_epochs, self.finetune_lr) != (1, None):
            rank_zero_warn(
                f"finetune_epochs and finetune_lr have no effect, because no client of {type(self).__name__} "
                "fine-tunes in this fit. Remove them, or use FineTunedFedAvgStrategy."
            )
        if fine_tunes and (trainer.max_steps > 0 or any(x.interval == "step" for x in trainer.lr_scheduler_configs)):
            rank_zero_warn(
                "Fine-tuning counts as steps for max_steps and per-step schedulers, so the global model depends on how "
                "often clients are fine-tuned for evaluation. Limit and schedule by epoch, or set personalize_every."
            )
        elif fine_tunes and (self.personalize_every != "end" or self.adapted_in >= 0):
            FineTuningEffects(self.fit, trainer)
        if self.adapted_in >= 0:
            self._warn_of_running_state()
        has_state = self.bank.num_shared < self.bank.rows.width or self.extra_models or not self.sends_model
        if has_state and not self.fine_tunes_all and self.federation.position.first_round and not self.round:
            warnings.warn(
                f"This site joins in round {self.federation.position.first_round} without a checkpoint, so its "
                "personal model starts untrained. To keep it across restarts, use "
                "ModelCheckpoint(dirpath, save_last=True) and ckpt_path='last'.",
                stacklevel=1,
            )

    @override
    def on_train_end(self) -> None:
        super().on_train_end()
        self._warn_unless_adapted("The fit stopped early", "End it with max_epochs")

    @override
    def setup(self, trainer: Trainer) -> None:
        super().setup(trainer)
        if trainer.state.fn != TrainerFn.FITTING and self.evaluate != "consensus":
            self._warn_unless_adapted("This state is from before the last round", "Evaluate the final checkpoint")

    def _export_warning(self) -> tuple[int, str] | None:
        is_adapting = self.adapted_in == self.round and self.federation.joint_index > 0
        if not self.adapts or (self.is_adapted and not is_adapting):
            return None
        return 0 if self.fine_tunes_all else self.federation.num_trained, (
            "This checkpoint was saved before the client had fine-tuned or adapted the last global model, so its model "
            "is not the personalized one. Export from the checkpoint of a fit that ended by max_epochs, or save in the "
            f"rounds of personalize_every={self.personalize_every!r}."
        )

    def _warn_unless_adapted(self, cause: str, fix: str) -> None:
        if self.adapts and self.round and not self.is_adapted:
            rank_zero_warn(
                f"{cause}, so clients have not adapted the last global model. {fix}, or change "
                f"personalize_every={self.personalize_every!r}."
            )


def is_due(strategy: ServerStrategy, every: int | str, round: int) -> bool:
    """Whether a round is the last of the fit, or is one of those that ``personalize_every`` names."""
    assert strategy.lightning_module is not None
    trainer = strategy.lightning_module.trainer
    epoch, rest = divmod(round + 1, strategy.sampler.rounds_per_epoch)
    if not rest and epoch == trainer.max_epochs:
        return True
    if isinstance(every, int):
        return (round + 1) % every == 0
    is_validated = trainer.enable_validation and not rest and epoch % (trainer.check_val_every_n_epoch or 1) == 0
    return every == "validation" and is_validated
