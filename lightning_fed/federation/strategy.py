"""The Strategy that turns a Trainer into a federation: rounds of local steps, then one communication.

This file has its options and its setup; ``trainer/strategy_hooks.py`` has Lightning's other hooks.
An algorithm overrides the methods of :class:`~lightning_fed.federation.algorithm.Algorithm`.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from datetime import timedelta
from typing import TYPE_CHECKING, Any, ClassVar, Literal, override

import numpy as np
import torch
from torch.distributed.constants import default_pg_timeout
from torch.utils.data import DataLoader

from lightning_fed._lightning import (
    Accelerator,
    CheckpointIO,
    ClusterEnvironment,
    LightningModule,
    Precision,
    Trainer,
    TrainerFn,
)
from lightning_fed._lightning.patches import Patches
from lightning_fed.checks import check_choice, check_counts, check_kinds, check_known, given
from lightning_fed.constraints import OptionConstraints, check_constraints, members_of, with_cohorts_of_phases
from lightning_fed.federation.algorithm import Algorithm
from lightning_fed.federation.checkpoints.settings import (
    constructor_settings,
    overridden_defaults,
    plain,
    running_constructors,
)
from lightning_fed.federation.checks.settings import listed_patterns, listed_rules
from lightning_fed.federation.clients.state import DeclaredState, declared
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.launch.ddp_arguments import COMPONENTS, reject_wrapper_arguments
from lightning_fed.federation.options import Policy
from lightning_fed.federation.plan.client_options import ClientOptions
from lightning_fed.federation.plan.pacing import PacedSampler, Pacing
from lightning_fed.federation.plan.participation import FullParticipation, Participation
from lightning_fed.federation.plan.phases import check_phases
from lightning_fed.federation.plan.sampler import ClientBatchSampler
from lightning_fed.federation.plan.virtual_clock import VirtualClock
from lightning_fed.federation.privacy_options import SampleLevelPrivacy
from lightning_fed.federation.rounds.consensus import Consensus
from lightning_fed.federation.selection import call_plugins
from lightning_fed.federation.steps.rules import LocalRule
from lightning_fed.federation.trainer.checkpointing import Checkpointing
from lightning_fed.federation.trainer.client_setup import ClientSetup
from lightning_fed.federation.trainer.companion import Companion
from lightning_fed.federation.trainer.data_loading import DataLoading
from lightning_fed.federation.trainer.strategy_hooks import StrategyHooks
from lightning_fed.step_watchers.random_splits import watch_random_splits

if TYPE_CHECKING:
    from lightning_fed.federation.checkpoints.resuming import FederationCheckpoint

PARTS: list[type] = [Consensus, Fit, DataLoading, Checkpointing, ClientSetup]  # they outlast a Trainer call


class FederatedStrategy(Algorithm, StrategyHooks):
    """Trains a federation of clients inside one ``Trainer.fit``; the base of every algorithm.

    Args:
        num_clients: number of clients, N; by default that of partitioned training data, and otherwise one per rank,
            or per group of ``ranks_per_client`` ranks.
        participation: the client sampling rule; by default all clients take part in every round.
        local_rule: a change to the local step (SAM, a proximal term), or a list of them; by default none.
        local_epochs: number of passes over a client's shard per round.
        local_steps: number of local optimizer steps per round, instead of ``local_epochs``.
        rounds_per_epoch: number of rounds per Lightning epoch; ``"pass"`` runs enough to cover the largest shard.
        optimizer_state: ``"reset"`` the clients' optimizers each round, as in the papers, or ``"keep"`` their state.
            The default keeps it with ``local_steps=1``, unless a server samples the clients, and resets it otherwise.
        float_buffers: ``"mix"`` BatchNorm statistics like parameters, or leave them ``"local"``.
        evaluate: what ``validate`` and ``test`` measure: the ``"consensus"`` model, every one of the ``"clients"``'
            own models (logged as mean, minimum and maximum), or ``"both"``; ``"personal"`` measures each client's model
            on that client's own data (docs/guides/evaluation.md).
        ranks_per_client: number of ranks that train one client with data parallelism.
        shard_client: whether FSDP2 shards each client's parameters, gradients and optimizer state over these ranks
            (docs/guides/sharded-clients.md).
        clients_per_step: number of clients that train in one vectorized step (docs/guides/vectorized-clients.md); 1
            trains them sequentially, and ``"auto"`` times several values in the first steps and keeps the fastest.
            ``"heuristic"`` vectorizes small models where possible; it measures no time, so runs are reproducible.
        compile_clients: whether to compile the vectorized step with TorchInductor. ``"trace"`` replays its graph
            without compiling it, which needs no compiler.
        log_clients: whether to also log the epoch metrics of ``training_step`` per client, as ``name/client_3``.
        rows_device: where client models are stored and aggregated: on the training ``"device"``, or on the ``"cpu"``,
            from which each is copied to the device for training.
        on_nonfinite: ``"raise"`` if a client model is not finite at aggregation, or ``"drop"`` the client from
            the round and restart it from the mean of the rest of the cohort.
        seed: random seed for client sampling, shuffling, dropout and augmentation; by default that of
            ``seed_everything``, else 0.
        process_group_backend: the ``torch.distributed`` backend; by default NCCL on GPUs and gloo on CPUs.
        timeout: how long a rank waits for another one, in seconds or as a ``timedelta``; None is the default.
        start_method: how Lightning starts ranks without a launcher such as torchrun or SLURM; ``"popen"`` reruns the
            script, and is replaced by ``"fork"`` in a notebook.
        on_peer_loss: ``"raise"`` stops the run when a rank fails; ``"drop"`` enables fault tolerance, so the other
            ranks continue.
        ping_timeout: seconds after which an unresponsive rank counts as failed, with ``on_peer_loss="drop"``.
        clock: a virtual clock that simulates the duration of local steps and transfers; by default none.
        own_parameters: name patterns of personalized parameters, which never leave their client, such as ``"head.*"``
            (FedPer), or ``"*norm*"`` together with ``float_buffers="local"`` (FedBN). Algorithms do not see them; the
            consensus model has their mean over clients, and at a site the site's own.
        data: ``"shared"``: all ranks load the same data and train on their clients' shards. ``"own"``: each site
            passes only its own data and trains on all of it (docs/guides/sites.md).
        min_sites: with ``on_peer_loss="drop"``, how many ranks or sites must be running in every round; by default
            two at the start and one later.
        start_timeout: seconds to wait for the other sites to start, or for ``min_sites`` to be reached again; by
            default 60 with ``on_peer_loss="drop"``, else ``timeout``.
        save_client_models: whether checkpoints also hold client models that the next round overwrites, as a server
            strategy does. ``client_models`` reads them; resuming does not need them.
        on_missing_state: if a checkpoint lacks client state that resuming needs, ``"raise"`` an error, or
            ``"restart"`` all clients and the algorithm from the global model; not with differential privacy.
        schedule_by: what advances a per-step scheduler: ``"trainer_steps"``, in which all clients step together, or
            the ``"client_steps"`` of all clients, for a schedule of ``epochs * len(loader)`` steps.
        sample_privacy: sample-level differential privacy: every local step is one of DP-SGD (docs/guides/privacy.md).
        per_client: options of single clients by id: ``local_epochs`` or ``local_steps``, and ``lr_scale``, a factor of
            all learning rates; for example ``{"a": {"local_epochs": 3, "lr_scale": 0.5}}``.
        cross_evaluate: whether to also evaluate each client's model on each client's data (docs/guides/evaluation.md).
        secure_aggregation: whether sites mask their updates, so that only the sum is revealed
            (docs/guides/secure-aggregation.md).
        accelerator: as in ``DDPStrategy``; an alternative to the Trainer's ``accelerator``.
        parallel_devices: as in ``DDPStrategy``; an alternative to the Trainer's ``devices``.
        cluster_environment: as in ``DDPStrategy``; an alternative to the Trainer's ``plugins``.
        checkpoint_io: as in ``DDPStrategy``; an alternative to the Trainer's ``plugins``.
        precision_plugin: as in ``DDPStrategy``; an alternative to the Trainer's ``precision``.
        **unknown: any other argument raises ``TypeError``.

    Raises:
        TypeError: for an unknown argument; the message suggests the closest one.
        ValueError: for a setting out of range.
    """

    _has_stateful_clients: ClassVar[bool] = False  # even when they are sampled
    free_settings: ClassVar[Sequence[str]] = (
        "num_clients",  # compared by itself: its default depends on the ranks
        "evaluate",
        "cross_evaluate",
        "secure_aggregation",
        "clients_per_step",
        "compile_clients",
        "ranks_per_client",
        "shard_client",
        "log_clients",
        "save_client_models",
        "on_missing_state",
        "rows_device",
        "on_nonfinite",
        "seed",
        "process_group_backend",
        "timeout",
        "start_method",
        "ping_timeout",
        "min_sites",
        "start_timeout",
        "data",  # a checkpoint records how its data was read
        "on_peer_loss",
        "clock",
        *COMPONENTS,
    )

    def __init__(
        self,
        num_clients: int | None = None,
        participation: Participation | None = None,
        local_rule: LocalRule | list[LocalRule] | None = None,
        local_epochs: int = 1,
        local_steps: int | None = None,
        rounds_per_epoch: int | Literal["pass"] = 1,
        optimizer_state: Literal["reset", "keep"] | None = None,
        float_buffers: Literal["mix", "local"] = "mix",
        evaluate: Literal["consensus", "clients", "both", "personal"] = "consensus",
        ranks_per_client: int = 1,
        clients_per_step: int | Literal["auto", "heuristic"] = 1,
        log_clients: bool = False,
        rows_device: Literal["device", "cpu"] = "device",
        on_nonfinite: Literal["raise", "drop"] = "raise",
        seed: int | None = None,
        process_group_backend: str | None = None,
        timeout: float | timedelta | None = 1800.0,
        start_method: Literal["popen", "spawn", "fork", "forkserver"] = "popen",
        on_peer_loss: Literal["raise", "drop"] = "raise",
        ping_timeout: float = 5.0,
        clock: VirtualClock | None = None,
        own_parameters: str | list[str] | None = None,
        *,
        schedule_by: Literal["trainer_steps", "client_steps"] = "trainer_steps",
        save_client_models: bool = True,
        on_missing_state: Literal["raise", "restart"] = "raise",
        shard_client: bool = False,
        data: Literal["shared", "own"] = "shared",
        min_sites: int | None = None,
        start_timeout: float | None = None,
        sample_privacy: SampleLevelPrivacy | None = None,
        per_client: dict[Any, dict[str, Any]] | None = None,
        cross_evaluate: bool = False,
        secure_aggregation: bool = False,
        compile_clients: bool | Literal["trace"] = False,
        accelerator: Accelerator | None = None,
        parallel_devices: list[torch.device] | None = None,
        cluster_environment: ClusterEnvironment | None = None,
        checkpoint_io: CheckpointIO | None = None,
        precision_plugin: Precision | None = None,
        **unknown: Any,
    ) -> None:
        if unknown:
            reject_wrapper_arguments(unknown)
            check_known(unknown, constructor_settings(self))
        policy = Policy(
            local_epochs=local_epochs,
            local_steps=local_steps,
            rounds_per_epoch=rounds_per_epoch,
            optimizer_state="reset" if optimizer_state is None else optimizer_state,
            float_buffers=float_buffers,
            evaluate=evaluate,
            clients_per_step=clients_per_step,
            compile_clients=compile_clients,
            log_clients=log_clients,
            rows_device=rows_device,
            on_nonfinite=on_nonfinite,
            own_parameters=listed_patterns(own_parameters),
            schedule_by=schedule_by,
            save_client_models=save_client_models,
            data=data,
            shard_client=shard_client,
            cross_evaluate=cross_evaluate,
            secure_aggregation=secure_aggregation,
        )
        check_counts(0, **given(seed=seed))
        check_kinds(Participation, **given(participation=participation))
        check_kinds(VirtualClock, **given(clock=clock))
        check_choice("on_missing_state", on_missing_state, "raise", "restart")
        check_phases(type(self).__name__, self.phases, self.extra_models)
        self._arguments = running_constructors(self)[-1]
        free = declared(self, "free_settings")
        self._settings = {name: value for name, value in constructor_settings(self).items() if name not in free}
        self._overridden_defaults = overridden_defaults(self, self._settings)
        self._is_optimizer_state_auto = optimizer_state is None
        if optimizer_state is None:
            is_stateful = self._has_stateful_clients or isinstance(participation, FullParticipation | None)
            policy.optimizer_state = "keep" if local_steps == 1 and is_stateful else "reset"
            self._settings["optimizer_state"] = policy.optimizer_state
        federation = Federation(
            self, policy, participation or FullParticipation(), clock, seed, listed_rules(local_rule)
        )
        federation.client_options = ClientOptions(per_client, "local_steps" if local_steps else "local_epochs")
        super().__init__(
            federation,
            num_clients,
            ranks_per_client,
            process_group_backend,
            default_pg_timeout if timeout is None else timeout,
            start_method,
            on_peer_loss,
            ping_timeout,
            min_sites=min_sites,
            start_timeout=start_timeout,
            accelerator=accelerator,
            parallel_devices=parallel_devices,
            cluster_environment=cluster_environment,
            checkpoint_io=checkpoint_io,
            precision_plugin=precision_plugin,
        )
        self._given_own_parameters = policy.own_parameters
        self._create_parts()
        self._given_seed = seed
        self._counts_clients = num_clients is None
        self._until_teardown = Patches()
        self._sample_privacy = self.sample_privacy = sample_privacy
        self.on_missing_state = on_missing_state
        call_plugins("configure", self, policy)

    @property
    @override
    def agreed_settings(self) -> dict[str, Any]:
        free: dict[str, Any] = {"seed": self._given_seed, "evaluate": self.evaluate, "on_nonfinite": self.on_nonfinite}
        free["shard_client"] = self.federation.policy.shard_client
        free["secure_aggregation"] = self.federation.policy.secure_aggregation
        if self.sample_privacy is not None:
            free["max_epsilon"] = self.sample_privacy.max_epsilon
        return {**super().agreed_settings, **self._settings, **free, "clock": plain(self.clock)}

    @property
    def fixed_settings(self) -> dict[str, Any]:
        """Settings, as plain values, that a run must share with the checkpoint from which it resumes.

        All that the constructors were given, but for :attr:`free_settings`.
        """
        parameters = self._client_setup.count_parameters(self._connected_module)
        identity = {"algorithm": type(self).__name__, "num_clients": self.num_clients, "parameters": parameters}
        return {**identity, **self._settings}

    def option_constraints(self) -> list[OptionConstraints]:
        """The constraints of the options (docs/reference/compatibility.md); an algorithm adds its own."""
        participation = None if isinstance(self.participation, FullParticipation) else self.participation
        members = members_of(on_peer_loss=self.on_peer_loss, participation=participation)
        policy = self.federation.policy
        members += members_of(
            shard_client=policy.shard_client,
            secure_aggregation=policy.secure_aggregation,
            on_nonfinite=policy.on_nonfinite,
        )
        if type(self).cohort_of_phase is not Algorithm.cohort_of_phase:
            members.append(with_cohorts_of_phases(type(self).__name__))
        return members

    def _check_constraints(self) -> None:
        check_constraints(self.option_constraints())

    def _check_client_options(self) -> None:
        options, name = self.federation.client_options, type(self).__name__
        if options.changes_work and (self.gathers_gradients or self.participation.plans_local_work):
            raise ValueError(
                f"per_client sets {options.unit}, but {name} or its participation plans the local work of all clients. "
                f"Remove {options.unit} from per_client."
            )
        parts = self, getattr(self, "client_weights", None)
        uses_rate = self.gathers_gradients or any(getattr(part, "needs_plain_steps", False) for part in parts)
        if options.changes_rates and uses_rate:
            raise ValueError(f"{name} or its weighting needs a common learning rate. Remove lr_scale from per_client.")

    def client_epsilons(self) -> np.ndarray:
        """The sample-level epsilon that each client has spent, ``[N]``; infinite without ``sample_privacy``."""
        return privacy.epsilons() if (privacy := self.federation.local_privacy) else np.full(self.num_clients, np.inf)

    # ------------------------------------------------------------------------------------------------------- setup

    @override
    def connect(self, model: LightningModule) -> None:
        super().connect(model)
        if model._trainer is None:  # to save it, as `trainer.strategy.connect(module); trainer.save_checkpoint(path)`
            return
        if model.trainer.state.fn == TrainerFn.FITTING:
            self.optimizers = []  # those of an earlier fit
        self._select_features()
        self._data_loading.take_over_sampling(model.trainer)
        self.federation.extensions = call_plugins("extensions", self, self.federation.policy)
        self.federation.class_for(Companion).accompany(model.trainer, self.fit)

    @override
    def _select_features(self) -> None:
        federation = self.federation
        federation.overrides = call_plugins("overrides", self, federation.policy)
        if self._part_classes != [*map(federation.class_for, PARTS)]:  # once, when the ranks become known
            self._create_parts()

    def _create_parts(self) -> None:
        federation, class_for = self.federation, self.federation.class_for
        self._part_classes: list[type] = [*map(class_for, PARTS)]
        federation.consensus = class_for(Consensus)(federation)
        self.fit = class_for(Fit)(federation, self._begin_algorithm)
        self._data_loading = class_for(DataLoading)(self.fit)
        self._checkpointing = class_for(Checkpointing)(self.fit, self._data_loading)
        self._client_setup = class_for(ClientSetup)(self.fit, self._checkpointing, self._data_loading)

    @override
    def setup_environment(self) -> None:
        if self._counts_clients:
            from lightning_fed.federation.trainer.client_count import ClientCount

            ClientCount(self, self.fit, self._checkpointing).connect(super().setup_environment)
        else:
            super().setup_environment()

    @override
    def setup_distributed(self) -> None:
        if self.new_clients >= self.num_clients:
            raise ValueError(
                f"new_clients={self.new_clients} leaves none of the {self.num_clients} clients to train. Lower it."
            )
        self.participation.validate(self.num_clients - self.new_clients)
        self._check_client_options()
        call_plugins("check_run", self, self.federation.policy)
        with watch_random_splits(self._until_teardown) if self.world_size == 1 else nullcontext():
            super().setup_distributed()
        self.exchange.keep_time(self.clock, self.seed)
        if self.exchange.layout.num_hosts > 1 and self._connected_module.trainer.state.fn == TrainerFn.FITTING:
            from lightning_fed.federation.checks.world_size import watch_world_size

            watch_world_size(self._connected_module.trainer, self.fit.is_in_turn, self._until_teardown)
        for extension in self.federation.extensions:
            extension.connect(self._connected_module)

    @override
    def setup(self, trainer: Trainer) -> None:
        self._client_setup.run(self, trainer)

    @property
    def _resume(self) -> FederationCheckpoint | None:
        return self._checkpointing.resume

    def _agree_on_model(self, module: LightningModule, fitting: bool) -> None:
        self._client_setup.agree_on_model(module, fitting)

    def _begin(self, module: LightningModule) -> None:
        self._client_setup.create_clients(module)

    def _begin_algorithm(self) -> None:
        federation = self.federation
        federation.state = DeclaredState(self, federation.bank)
        self.setup_algorithm(federation.rows, federation.exchange)
        federation.state.remember()

    def make_sampler(self, loader: DataLoader[Any], **plan: Any) -> ClientBatchSampler:
        """What draws the clients' minibatches, instead of the sampler of the user's loader."""
        if isinstance(self.participation, Pacing):
            return PacedSampler(self.participation, [not phase.after_mix for phase in self.federation.phases], **plan)
        return ClientBatchSampler(**plan)

    def _worker_results(self) -> dict[str, Any]:
        """What a forked or spawned rank returns to the process that started it."""
        return {**self.fit.worker_results(), "num_clients": self._num_clients}

    def _take_worker_results(self, trainer: Trainer, results: dict[str, Any]) -> None:
        self._note_use(trainer)
        self._num_clients = results["num_clients"]
        self.fit.take_worker_results(trainer, results)
        self._checkpointing.was_fitted_in_workers |= trainer.state.fn == TrainerFn.FITTING
