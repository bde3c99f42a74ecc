"""The base of algorithms with a server: it sends its model to a cohort, and makes a new one of what comes back.

An algorithm writes :meth:`ServerStrategy.server_step`, and perhaps ``correct``; see
docs/development/adding-an-algorithm.md. The rest is done here: download, the choice of the cohort, weights, clipping,
robust and private aggregation, the server's optimizer, float buffers, the consensus model, checkpoints.

Shapes: N = clients, C = clients on this rank that have rows, P = numbers in a row.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar, Literal, override

import numpy as np
import torch
from torch import Tensor

from lightning_fed._lightning import LightningModule, LRSchedulerCallable, OptimizerCallable, Trainer, TrainerFn
from lightning_fed.aggregation.robust import RobustMix
from lightning_fed.attacks import Attack
from lightning_fed.checks import check_callables, check_kinds, check_numbers, given
from lightning_fed.compression import Layer
from lightning_fed.constraints import OptionConstraints, members_of, shown, without_own_row
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.clients.state import declared
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.exchange.update_clipping import MARGIN, UpdateClipping, norm_of_difference, scale_update_
from lightning_fed.federation.plan.participation import FullParticipation, Participation, UniformSample
from lightning_fed.federation.rounds.consensus import mean_of_trained
from lightning_fed.module_state.precision import state_dtype
from lightning_fed.privacy import UserLevelPrivacy
from lightning_fed.strategies.server import checks
from lightning_fed.strategies.server.aggregation import Aggregation, EarlierFits, PrivateMean, RobustMean, WeightedMean
from lightning_fed.strategies.server.local_work import LocalWorkMixin
from lightning_fed.strategies.server.server_model import ServerModel, optimizer_settings
from lightning_fed.strategies.server.step_check import StepCheck
from lightning_fed.strategies.weights.client_weights import ClientWeights, weights_named

OWN_COHORTS = {"uniform_cohorts": "set cohort_size instead"}


class ServerStrategy(LocalWorkMixin):
    """Base class of strategies with a virtual server and a global model ``self.x``, such as FedAvg and SCAFFOLD.

    Args:
        cohort_size: number of clients sampled per round; by default all.
        cohort_fraction: fraction of clients sampled per round, C in McMahan et al. (2017).
        participation: a custom client sampling rule, for example one based on client losses.
        weighting: the aggregation weights p_k: proportional to the number of ``"samples"``, or ``"uniform"``; or a
            rule such as ``FedNova()``, see :class:`~lightning_fed.strategies.weights.client_weights.ClientWeights`. By
            default ``"samples"``, or ``"uniform"`` if the algorithm requires it.
        server_optimizer: makes an optimizer from the server's parameters, for example ``partial(FedAdam, lr=0.01)``.
        server_scheduler: makes a learning rate scheduler from that optimizer, for example ``partial(CosineAnnealingLR,
            T_max=100)``; it steps once per round.
        max_update_norm: clip every client's update ``x_k - x`` to this 2-norm before it is averaged.
        privacy: user-level differential privacy (docs/guides/privacy.md); needs ``weighting="uniform"``.
        robust: a robust aggregator that replaces ``sum_k p_k x_k`` (docs/guides/byzantine-robustness.md); all but
            ``GeometricMedian`` need ``weighting="uniform"``.
        attack: a simulated attack by Byzantine clients.
        **federation: see :class:`~lightning_fed.federation.strategy.FederatedStrategy`.

    Attributes:
        sent_down: names of the vectors ``[P]`` that clients download: ``"x"`` and any shared state.
        sends_model: if False, clients keep their models and buffers, and exchange only other messages.
        needs_uniform_weights: whether the algorithm requires uniform client weights.
        needs_plain_steps: whether it requires local SGD without momentum.
        allows_momentum: it accepts momentum all the same, see :meth:`past_momentum`. A subclass that overrides
            ``correct`` must declare it again.
        looks_at_updates: whether it reads client updates outside :meth:`upload`, which privacy would not cover.
        may_skip_updates: whether :meth:`server_step` may leave the global model unchanged without a warning.
        is_plain_average: :meth:`server_step` is ``move_to(upload(rows))``, so a round is one message; not inherited.
        supports_secure_aggregation: it needs only one weighted sum of the updates per round; ``"equal_steps"`` if that
            holds only when all clients take equally many steps. Not inherited.

    Raises:
        ValueError: if a setting is out of range.
    """

    shared: ClassVar[Sequence[str]] = ("server", "server_buffers", "aggregation", "client_weights")
    client_means: ClassVar[Mapping[str, str]] = {}
    sent_down: ClassVar[Sequence[str]] = ("x",)
    sends_model: ClassVar[bool] = True
    needs_uniform_weights: bool = False
    needs_plain_steps: ClassVar[bool] = False
    allows_momentum: ClassVar[bool] = False
    looks_at_updates: ClassVar[bool] = False
    _in_gradient: ClassVar[str] = ""  # what `correct` applies to the gradient, and clipping must not touch
    may_skip_updates: ClassVar[bool] = False
    is_plain_average: ClassVar[bool] = False
    supports_secure_aggregation: ClassVar[bool | Literal["equal_steps"]] = False

    def __init__(
        self,
        cohort_size: int | None = None,
        cohort_fraction: float | None = None,
        participation: Participation | None = None,
        weighting: Literal["samples", "uniform"] | ClientWeights | None = None,
        server_optimizer: OptimizerCallable | None = None,
        server_scheduler: LRSchedulerCallable | None = None,
        max_update_norm: float | None = None,
        privacy: UserLevelPrivacy | None = None,
        robust: RobustMix | None = None,
        attack: Attack | None = None,
        **federation: Any,
    ) -> None:
        check_callables(**given(server_optimizer=server_optimizer, server_scheduler=server_scheduler))
        if server_scheduler is not None and server_optimizer is None:
            raise ValueError(f"server_scheduler={shown(server_scheduler)} needs a server_optimizer: set one.")
        check_numbers("(0, inf)", **given(max_update_norm=max_update_norm))
        check_kinds(UserLevelPrivacy, **given(privacy=privacy))
        check_kinds(RobustMix, **given(robust=robust))
        check_kinds(Attack, **given(attack=attack))
        participation = checks.participation_for(cohort_size, cohort_fraction, participation, privacy)
        super().__init__(participation=participation, **federation)
        if weighting is None:
            weighting = "uniform" if self.needs_uniform_weights else "samples"
        self.weighting = weighting
        self.client_weights = weights_named(weighting)
        self.server_optimizer, self.server_scheduler = server_optimizer, server_scheduler
        self.max_update_norm = max_update_norm
        self.privacy, self._earlier_fits = privacy, EarlierFits()
        self.robust = robust
        self.attack = attack
        self._check_constraints()
        checks.check_options(self, is_sampled=cohort_size is not None or cohort_fraction is not None)

    def option_constraints(self) -> list[OptionConstraints]:
        """The constraints that the compatibility check applies to the options."""
        name, rule = type(self).__name__, self.participation
        itself = without_own_row(name)
        if declared(self, "own") or self.extra_models or len(self.sent_down) > 1:
            itself = replace(itself, breaks={**itself.breaks, "one_update": "use FedAvgStrategy"})
        if self.looks_at_updates:
            itself = replace(itself, breaks={**itself.breaks, "own_data_only": "use FedAvgStrategy"})
        if self.needs_uniform_weights:
            itself = replace(itself, needs={"uniform_weights": "its state is a plain mean over clients"})
        of_its_own = not isinstance(rule, (FullParticipation, UniformSample))
        return [
            itself,
            *super().option_constraints(),
            *([OptionConstraints(f"participation={shown(rule)}", breaks=OWN_COHORTS)] if of_its_own else []),
            *members_of(
                weighting=None if self.client_weights.are_uniform else self.weighting,
                rounds_per_epoch=self.rounds_per_epoch,
                max_update_norm=self.max_update_norm,
                privacy=self.privacy,
                robust=self.robust,
                attack=self.attack,
            ),
        ]

    # -------------------------------------------------------------------------------------- what an algorithm writes

    @abstractmethod
    def server_step(self, rows: Tensor) -> None:
        """Aggregate the trained client models, and update the global model with :meth:`move_to`.

        Args:
            rows: the flattened client models y_k on this rank, ``[C, P]``; :attr:`here` marks the contributors.
        """

    # ---------------------------------------------------------------------------------------------- what it is given

    @property
    def x(self) -> Tensor:
        """The global model, ``[P]``. Assigning it bypasses the server optimizer; see :meth:`move_to`."""
        return self.server.row

    @x.setter
    def x(self, model: Tensor) -> None:
        self.server.become(model)

    def move_to(self, model: Tensor) -> None:
        """Step the server optimizer along ``x - model``, or set the global model to ``model`` if there is none."""
        if self.server.has_optimizer:
            self.server.step(self.x - model.to(self.x))
        else:
            self.x = model

    @property
    def cohort_size(self) -> int:
        """S, the number of clients per round."""
        sample, everybody = self.participation, self.num_clients - self.new_clients
        return sample.cohort_size(everybody) if isinstance(sample, UniformSample) else everybody

    @property
    def here(self) -> Tensor:
        """1 for each row of a contributor, 0 for those of clients that are idle or were dropped; ``[C, 1]``."""
        here = torch.zeros(len(self.federation.rows), 1, dtype=self.x.dtype, device=self.federation.rows.device)
        here[self.federation.contributing_slots] = 1
        return here

    def updates(self, rows: Tensor) -> Tensor:
        """The client updates y_k - x, ``[C, P]``, with x rounded to the dtype in which clients received it."""
        return rows - self.x.to(rows).to(self.x.dtype)

    def products_of_updates(self, columns: slice = slice(None)) -> np.ndarray:
        """``<y_i - x, y_j - x>`` of all contributors i and j, float64 ``[S, S]``; costs a pass over all rows.

        The result is bitwise identical on every rank and for any number of ranks. It adds nothing to the byte count.
        """
        from lightning_fed.federation.exchange.inner_products import inner_products

        rows = self.federation.rows[:, columns]
        sent = self.x.to(rows)[columns]
        return inner_products(rows, sent, self.contributors, self.exchange)

    def upload(self, *messages: Tensor, phase: str | None = None, weights: np.ndarray | None = None) -> Any:
        """Aggregate the contributors' messages with the weighted mean or the robust aggregator.

        A client's tensors form one message for byte counting, timing and robust aggregation.

        Args:
            *messages: tensors of this rank's clients, ``[C, P]`` each; the first holds the client models.
            phase: restricts the upload to clients that trained in this phase; by default all contributors send.
            weights: replacement aggregation weights, ``[N]``; 0 for clients that send nothing.

        Returns:
            One aggregate ``[P]`` per message, or a single tensor for a single message.
        """
        x = self.x
        received = x.to(messages[0].dtype).to(x.dtype)
        whole, start = self._join_and_clip(messages, received)
        weights = self._weights_in(phase) if weights is None else weights
        result = self.aggregation.of(whole, start, self._shares(weights), self.federation)
        if not self.client_weights.are_shares:
            result = start + weights.sum() * (result - start)
        results = [*result.split([message.shape[1] for message in messages])]
        if received is not x:
            results[0] = results[0] + (x - received)  # what clients did not receive is no update of theirs
        if self.privacy is not None:  # its mean is in float64
            results = [each.to(x.dtype) for each in results]
        return results[0] if len(messages) == 1 else results

    def as_uploaded(self, rows: Tensor, other: Tensor) -> tuple[Tensor, ...]:
        """Two messages as :meth:`upload` clips them, for client state that must match what the server receives."""
        if self.max_update_norm is None:
            return rows, other
        whole, _ = self._join_and_clip((rows, other), self.x.to(rows))
        return whole.tensor_split([rows.shape[1]], dim=1)

    def _join_and_clip(self, messages: tuple[Tensor, ...], received: Tensor) -> tuple[Tensor, Tensor]:
        """Each client's clipped message ``[C, L]``, and the message of a zero update ``[L]``."""
        if len(messages) == 1:
            self.clip_updates(messages[0], received)
            return messages[0], received
        whole, bound = torch.cat(messages, dim=1), (self.max_update_norm or 0.0) * (1 - MARGIN)
        start = torch.cat([received, received.new_zeros(whole.shape[1] - len(received))])
        for slot in self.federation.contributing_slots if bound else ():
            # A control variate is in other units than the update, so it only shrinks by the same factor.
            if (norm := norm_of_difference(messages[0][slot], received)) > bound:
                scale_update_(whole[slot], start.to(whole.dtype), bound / norm)
        return whole, start

    def clip_updates(self, messages: Tensor, start: Tensor) -> None:
        """Clip the contributors' updates in place to ``max_update_norm``, if it is set.

        Args:
            messages: the messages of this rank's clients, ``[C, L]``.
            start: the message that corresponds to a zero update, ``[L]``, or ``[C, L]`` if it differs per client.
        """
        if self.max_update_norm is not None:
            clipping = UpdateClipping(self.max_update_norm, "whole", [Layer("message", messages.shape[1:])])
            starts = start.expand_as(messages)
            for slot in self.federation.contributing_slots:
                clipping.clip_(messages[slot], starts[slot].to(messages.dtype))

    def aggregation_weights(self, phase: str | None = None) -> np.ndarray:
        """The weights p_k ``[N]``, which sum to 1; 0 for clients that do not contribute to this round or phase.

        Raises:
            RuntimeError: if all clients of the phase were dropped.
        """
        weights = self._weights_in(phase)
        return weights / weights.sum()

    def _shares(self, weights: np.ndarray) -> np.ndarray:
        """Weights that sum to 1. With fault tolerance the leader divides, since a site may not know all sizes."""
        return weights if self.is_elastic or not weights.any() else weights / weights.sum()

    def _weights_in(self, phase: str | None) -> np.ndarray:
        contributors = self.contributors
        if phase is not None:
            contributors = np.intersect1d(contributors, self.cohort_in(phase))
            if not len(contributors):
                raise RuntimeError(
                    f"no client of the phase {phase!r} of round {self.round} is finite, so there is nothing to "
                    "average: lower the learning rate or clip gradients."
                )
        weights = np.zeros(self.num_clients)
        weights[contributors] = self.client_weights.weigh(self.federation)[contributors]
        return weights

    # ---------------------------------------------------------------------------------------- what the engine calls

    @property
    def keeps_rows(self) -> bool:
        """Whether the models of idle clients are kept, at a cost of P elements each."""
        has_own_part = self.float_buffers == "local" or bool(self.federation.policy.own_parameters or self.extra_models)
        is_needed = self.evaluate != "consensus" or self.federation.phases[-1].after_mix
        return is_needed or has_own_part or self.is_elastic or not self.sends_model

    @property
    def hides_clients(self) -> bool:
        """Whether client models are withheld because they carry no privacy noise."""
        return self.privacy is not None

    @property
    def accumulates_state(self) -> bool:
        return self.server_optimizer is not None

    @property
    @override
    def agreed_settings(self) -> dict[str, Any]:
        return {**super().agreed_settings, **optimizer_settings(self.server_optimizer, self.server_scheduler)}

    @property
    @override
    def fixed_settings(self) -> dict[str, Any]:
        return {**super().fixed_settings, **optimizer_settings(self.server_optimizer, self.server_scheduler)}

    @override
    def setup_distributed(self) -> None:
        self._check_constraints()  # again: only now it is known whether there are several ranks
        super().setup_distributed()
        if self.attack is not None:
            self.attack.validate(self.num_clients)
        if self.robust is not None:
            self.robust.check(
                self.cohort_size, "raise cohort_size (or num_clients), or lower the assumed number of Byzantine clients"
            )

    @override
    def _begin(self, module: LightningModule) -> None:
        if self.privacy is not None:  # a module keeps what it has spent, also in a new Trainer or from other weights
            self._earlier_fits.switch_to(module, self.round)
        super()._begin(module)

    @property
    def _spent_rounds(self) -> int:
        return self._earlier_fits.rounds + self.round

    @override
    def _worker_results(self) -> dict[str, Any]:
        return {**super()._worker_results(), "spent_rounds": self._spent_rounds, "spent": self._earlier_fits.history}

    @override
    def _take_worker_results(self, trainer: Trainer, results: dict[str, Any]) -> None:
        super()._take_worker_results(trainer, results)
        if self.privacy is not None and trainer.state.fn == TrainerFn.FITTING:
            self._earlier_fits.switch_to(trainer.lightning_module, self.round)
            self._earlier_fits.rounds = results["spent_rounds"] - self.round
            self._earlier_fits.history = results["spent"]

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        model = self.bank.consensus[0][: rows.shape[1]]
        self.server = ServerModel(
            model.to(rows.device, state_dtype(rows)), self.server_optimizer, self.server_scheduler
        )
        self.server_buffers = self.bank.consensus[1].to(self.bank.placement.storage, copy=True)
        self.client_weights = deepcopy(weights_named(self.weighting))  # as new: it may remember an earlier fit
        self.aggregation = self._aggregation()
        self._step_check = StepCheck(type(self).__name__, self.may_skip_updates)

    def _aggregation(self) -> Aggregation:
        if self.privacy is not None:
            return PrivateMean(self.privacy, self.federation, self.cohort_size, self._earlier_fits)
        return WeightedMean() if self.robust is None else RobustMean(self.robust)

    @override
    def setup(self, trainer: Trainer) -> None:
        super().setup(trainer)
        if trainer.state.fn == TrainerFn.FITTING:
            checks.check_plain_steps(self)
            if self.privacy is not None:
                from lightning_fed.strategies.server.privacy_checks import check_private_fit

                check_private_fit(self, trainer, self._earlier_fits.rounds)

    @override
    def on_train_start(self) -> None:
        super().on_train_start()
        checks.warn_of_clipping(self)
        if self.privacy is None and (self.server.has_optimizer or not self.declares("is_plain_average")):
            from lightning_fed.strategies.server.moving_averages import MovingAverages

            MovingAverages(self).install(self.fit.patches)
        if self.federation.joint_index:  # a resumed round does not start again
            self.client_weights.check_data(self.federation)

    @override
    def on_train_end(self) -> None:
        super().on_train_end()
        self._step_check.check_updated(self.server)

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        self.client_weights.begin_round(self.federation)
        beside = [getattr(self, name) for name in self.sent_down if name != "x"]
        if not self.sends_model:
            exchange.count_download(self.cohort, sum(vector.nbytes for vector in beside))
            return
        exchange.download(self.x, rows, self.cohort, sum(vector.nbytes for vector in beside))
        if self.float_buffers == "mix":
            exchange.download(self.server_buffers, buffers, self.cohort)

    def starts(self, rows: Tensor) -> Tensor:
        return self.x.to(rows).expand_as(rows)

    def corrupt_rows(self, rows: Tensor, exchange: Exchange) -> None:
        if self.attack is not None:
            self.attack.corrupt(rows, self.starts(rows), exchange, self.cohort, (self.seed, self.round))

    @property
    def averages_once(self) -> bool:
        is_plain = isinstance(self.weighting, str) and self.max_update_norm is None and not self.is_elastic
        return self.declares("is_plain_average") and is_plain and isinstance(self.aggregation, WeightedMean)

    def mix(self, rows: Tensor, exchange: Exchange) -> None:
        if self.privacy is not None:
            from lightning_fed.strategies.server.privacy_checks import check_private_round

            check_private_round(self)
        if self.averages_once and self.float_buffers == "mix" and self.bank.buffers.width:
            receive = partial(setattr, self, "server_buffers")
            exchange.upload_along(self.bank.buffers.matrix, self._shares(self._weights_in(None)), receive)
        with self._step_check.watch(self.server, self.round, self.federation.position.most_steps != 0):
            self.server_step(rows)
        self.client_weights.look_back(self.federation)

    def mix_buffers(self, buffers: Tensor, exchange: Exchange) -> None:
        """Float buffers are averaged, whatever the algorithm does with its model."""
        if self.averages_once or not self.sends_model:  # they were sent with the model, if at all
            return
        mean: Aggregation = WeightedMean() if self.robust is None else RobustMean(self.robust.for_buffers())
        weights = self._shares(self._weights_in(None))
        self.server_buffers = mean.of(buffers, self.server_buffers, weights, self.federation)

    def consensus(self, rows: Tensor, exchange: Exchange) -> Tensor:
        return self.x.to(rows.dtype)

    def consensus_buffers(self, buffers: Tensor, exchange: Exchange) -> Tensor:
        if self.float_buffers == "local" and self.privacy is None:
            return mean_of_trained(self.federation, buffers)
        return self.server_buffers

    def global_model_for(self, client: int) -> Model:
        """A copy of the global model with the personalized parameters and local buffers of a client of this rank."""
        parameters, buffers = self.model_of(client)
        parameters[: len(self.x)] = self.x
        return Model(parameters, self.server_buffers.clone() if self.float_buffers == "mix" else buffers)

    def personal_model(self, client: int) -> Model | None:
        return self.global_model_for(client) if self.evaluate == "personal" else None

    def overwrite(self, changed: Tensor, model: Tensor) -> None:
        self.x = torch.where(changed, model.to(self.x), self.x)

    def _averaged_buffers(self) -> list[Tensor]:
        return [self.server_buffers]

    def overwrite_buffers(self, changed: Tensor, buffers: Tensor) -> None:
        self.server_buffers = torch.where(changed, buffers.to(self.server_buffers), self.server_buffers)

    def epsilon(self, rounds: int | None = None) -> float:
        """The privacy budget that ``rounds`` rounds spend; infinite without privacy.

        By default these are the rounds so far, including those of this strategy's earlier fits of the same module.
        """
        if self.privacy is None:
            return math.inf
        history, rounds = (self._earlier_fits.history, self._spent_rounds) if rounds is None else ({}, rounds)
        return self.privacy._epsilon_with(history, rounds, self.cohort_size, self.num_clients)

    def measure(self, exchange: Exchange) -> dict[str, float]:
        if self.privacy is None:
            return {}
        assert isinstance(self.aggregation, PrivateMean)
        return {"epsilon": self.epsilon(), **self.aggregation.adapted}
