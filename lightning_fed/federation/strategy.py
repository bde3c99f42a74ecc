"""The Strategy that turns a Trainer into a federation: rounds of local steps, then one communication.

Here are its settings and its set-up; what Lightning calls from then on is in ``trainer/hooks.py``. An algorithm
overrides the methods of :class:`~lightning_fed.federation.algorithm.Algorithm`.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Literal

import numpy as np
import torch
from torch.distributed.constants import default_pg_timeout
from typing_extensions import override

from lightning_fed._lightning import (
    Accelerator,
    CheckpointIO,
    ClusterEnvironment,
    LightningModule,
    Precision,
    Trainer,
    TrainerFn,
    _optimizers_to_device,
    rank_zero_warn,
)
from lightning_fed.checks import check_choice, check_counts, check_counts_or, check_flags, check_known, given
from lightning_fed.constraints import Member, members_of, with_cohorts_of_phases
from lightning_fed.federation.algorithm import Algorithm
from lightning_fed.federation.callbacks.probes import early_probes, probe_tensors
from lightning_fed.federation.checkpoints.folders import saving_callbacks
from lightning_fed.federation.checkpoints.settings import (
    constructor_settings,
    overridden_defaults,
    plain,
    running_constructors,
)
from lightning_fed.federation.checks.optimization_warnings import warn_of_discarded_state, warn_of_schedule_length
from lightning_fed.federation.checks.settings import (
    check_parts,
    check_sharding,
    check_training,
    check_work,
    listed_patterns,
    listed_rules,
    rows_include_frozen,
)
from lightning_fed.federation.clients.applied_rates import AppliedRates
from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.clients.state import DeclaredState, declared
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.extensions.fault_tolerance.extension import FaultTolerance
from lightning_fed.federation.extensions.sample_privacy.dp_sgd import DPSGD
from lightning_fed.federation.extensions.sample_privacy.setting import SampleLevelPrivacy
from lightning_fed.federation.extensions.sharding.extension import ShardedClients
from lightning_fed.federation.extensions.sites.extension import FaultTolerantSites, Sites
from lightning_fed.federation.federation import Federation, Policy
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.launch.agreement import (
    SAME_MODEL,
    compare_optimizers,
    compare_schedules,
    model_facts,
    require_agreement,
)
from lightning_fed.federation.launch.ddp_arguments import COMPONENTS, reject_wrapper_arguments
from lightning_fed.federation.module.auxiliary import Auxiliary
from lightning_fed.federation.module.initial_model import common_tensors, start_alike
from lightning_fed.federation.module.lazy_layers import initialize_lazy_layers
from lightning_fed.federation.module.memory_format import kept_memory_format
from lightning_fed.federation.plan.participation import FullParticipation, Participation
from lightning_fed.federation.plan.phases import check_phases
from lightning_fed.federation.plan.virtual_clock import VirtualClock
from lightning_fed.federation.rounds.ends import hold_rows
from lightning_fed.federation.rounds.evaluation import Evaluation
from lightning_fed.federation.rounds.written import take_over_loaded
from lightning_fed.federation.steps.deferred_steps import joint_step_for
from lightning_fed.federation.steps.rules import LocalRule
from lightning_fed.federation.trainer.companion import Companion
from lightning_fed.federation.trainer.hooks import FederationHooks
from lightning_fed.federation.trainer.sync_batchnorm import batch_norm_within_clients


class FederatedStrategy(Algorithm, FederationHooks):
    """Trains a federation of clients inside one ``Trainer.fit``; the base of every algorithm.

    Args:
        num_clients: number of clients, N; by default one per rank, or per group of ``ranks_per_client`` ranks.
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
            on that client's own data (docs/strategies/personalization.md).
        ranks_per_client: number of ranks that train one client with data parallelism.
        shard_client: whether FSDP2 shards each client's parameters, gradients and optimizer state over these ranks
            (docs/guides/sharded-clients.md).
        clients_per_step: number of clients that train in one vectorized step (docs/guides/vectorized-clients.md); 1
            trains them sequentially, and ``"auto"`` times several values in the first steps and keeps the fastest.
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
        "clients_per_step",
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
        clients_per_step: int | Literal["auto"] = 1,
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
        check_work(local_epochs, local_steps)
        check_counts_or("pass", rounds_per_epoch=rounds_per_epoch)
        check_counts_or("auto", clients_per_step=clients_per_step)
        check_counts(0, **given(seed=seed))
        check_flags(log_clients=log_clients, save_client_models=save_client_models, shard_client=shard_client)
        if shard_client:
            check_sharding(self, ranks_per_client, data)
        check_parts(participation, clock)
        if optimizer_state is not None:
            check_choice("optimizer_state", optimizer_state, "reset", "keep")
        check_choice("schedule_by", schedule_by, "trainer_steps", "client_steps")
        check_choice("data", data, "shared", "own")
        check_choice("float_buffers", float_buffers, "mix", "local")
        check_choice("evaluate", evaluate, "consensus", "clients", "both", "personal")
        check_choice("rows_device", rows_device, "device", "cpu")
        check_choice("on_nonfinite", on_nonfinite, "raise", "drop")
        check_choice("on_missing_state", on_missing_state, "raise", "restart")
        check_phases(type(self).__name__, self.phases, self.extra_models)
        self._arguments = running_constructors(self)[-1]
        free = declared(self, "free_settings")
        self._settings = {name: value for name, value in constructor_settings(self).items() if name not in free}
        self._overridden_defaults = overridden_defaults(self, self._settings)
        self._is_optimizer_state_auto = optimizer_state is None
        if optimizer_state is None:
            is_stateful = self._has_stateful_clients or isinstance(participation, FullParticipation | None)
            optimizer_state = "keep" if local_steps == 1 and is_stateful else "reset"
            self._settings["optimizer_state"] = optimizer_state
        policy = Policy(
            local_epochs=local_epochs,
            local_steps=local_steps,
            rounds_per_epoch=rounds_per_epoch,
            optimizer_state=optimizer_state,
            float_buffers=float_buffers,
            evaluate=evaluate,
            clients_per_step=clients_per_step,
            log_clients=log_clients,
            rows_device=rows_device,
            on_nonfinite=on_nonfinite,
            own_parameters=listed_patterns(own_parameters),
            schedule_by=schedule_by,
            save_client_models=save_client_models,
            data=data,
            shard_client=shard_client,
        )
        federation = Federation(self, policy, participation or FullParticipation(), clock, seed)
        federation.rules = listed_rules(local_rule)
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
        self.fit = Fit(federation, self._begin_algorithm)
        self._given_seed, self._given_own_parameters = seed, policy.own_parameters
        self._auxiliary = Auxiliary()
        self._until_teardown = ExitStack()
        self.sample_privacy, self.on_missing_state = sample_privacy, on_missing_state
        self._dp_sgd = federation.local_privacy = None if sample_privacy is None else DPSGD(sample_privacy, self)

    @property
    @override
    def agreed_settings(self) -> dict[str, Any]:
        free: dict[str, Any] = {"seed": self._given_seed, "evaluate": self.evaluate, "on_nonfinite": self.on_nonfinite}
        free["shard_client"] = self.federation.policy.shard_client
        if self.sample_privacy is not None:
            free["max_epsilon"] = self.sample_privacy.max_epsilon
        return {**super().agreed_settings, **self._settings, **free, "clock": plain(self.clock)}

    def company(self) -> list[Member]:
        """The constraints of the options (docs/reference/compatibility.md); an algorithm adds its own."""
        participation = None if isinstance(self.participation, FullParticipation) else self.participation
        members = members_of(on_peer_loss=self.on_peer_loss, participation=participation)
        members += members_of(shard_client=self.federation.policy.shard_client)
        if type(self).cohort_of_phase is not Algorithm.cohort_of_phase:
            members.append(with_cohorts_of_phases(type(self).__name__))
        return members

    def client_epsilons(self) -> np.ndarray:
        """The sample-level epsilon that each client has spent, ``[N]``; infinite without ``sample_privacy``."""
        return np.full(self.num_clients, np.inf) if self._dp_sgd is None else self._dp_sgd.accountants.epsilons()

    # ------------------------------------------------------------------------------------------------------ set-up

    @override
    def connect(self, model: LightningModule) -> None:
        super().connect(model)
        if model._trainer is None:  # to save it, as `trainer.strategy.connect(module); trainer.save_checkpoint(path)`
            return
        # Lightning would put in a sampler that splits every client's data over the ranks, and shuffles training data
        # whatever the loader says; see `process_dataloader`.
        model.trainer._accelerator_connector.use_distributed_sampler = False
        if model.trainer.state.fn == TrainerFn.FITTING:
            self.optimizers = []  # those of an earlier fit
        self.federation.extensions = self._extensions()
        Companion.accompany(model.trainer, self.fit)

    def _extensions(self) -> list[Extension]:
        extensions: list[Extension] = []
        if self.is_elastic:
            extensions.append(FaultTolerance(self.federation))
        if self.federation.policy.data == "own" and self.world_size > 1:
            kind = FaultTolerantSites if self.is_elastic else Sites
            extensions.append(kind(self.federation, lambda: self.fit.evaluation.sites))
        if self.federation.policy.shard_client:
            extensions.append(ShardedClients(self.federation))
        if self._dp_sgd is not None:
            extensions.append(self._dp_sgd)
        return extensions

    @override
    def setup_distributed(self) -> None:
        if self.new_clients >= self.num_clients:
            raise ValueError(
                f"new_clients={self.new_clients} leaves none of the {self.num_clients} clients to train. Lower it."
            )
        self.participation.validate(self.num_clients - self.new_clients)
        if self.is_elastic and not self.bears_lost_peers:
            raise ValueError(
                f"{type(self).__name__} does not declare fault tolerance (bears_lost_peers), which "
                "on_peer_loss='drop' requires. Use on_peer_loss='raise', and resume from a checkpoint after a failure."
            )
        super().setup_distributed()
        self.exchange.keep_time(self.clock, self.seed)
        assert self.lightning_module is not None
        for extension in self.federation.extensions:
            extension.connect(self.lightning_module)

    @override
    def setup(self, trainer: Trainer) -> None:
        assert self.accelerator is not None and self.model is not None and self.lightning_module is not None
        self._until_teardown.enter_context(batch_norm_within_clients(self.fit, self._layer_sync is not None))
        self.accelerator.setup(trainer)
        self.model = self.precision_plugin.convert_module(self.model)
        fitting, sharding = trainer.state.fn == TrainerFn.FITTING, self.federation.sharding
        for extension in self.federation.extensions:
            extension.check_module(self.lightning_module)
        if sharding is None:
            self.model_to_device()
        if fitting:
            initialize_lazy_layers(self.lightning_module, self.exchange.clients[0])
        self._prepare_module(self.lightning_module)
        # FSDP makes views of a block's inputs, for which torch's BatchNorm can be wrong in channels-last format.
        self._until_teardown.enter_context(kept_memory_format(self.lightning_module, converts_inputs=sharding is None))
        self.federation.status = None
        if self.world_size > 1:
            self._agree_on_model(self.lightning_module, fitting)
        for extension in self.federation.extensions:
            extension.wrap_module(self.lightning_module, self._until_teardown)
        self._setup_clients(trainer, fitting)
        if fitting:
            with self._auxiliary.hidden(self.lightning_module):
                self.setup_optimizers(trainer)
            self._auxiliary.join(self.lightning_module, self.optimizers)
            self._include_new_parameters(self.lightning_module)
            compare_optimizers(self.federation, self.optimizers, self._needs_equal_optimizers)
            compare_schedules(self.federation, self.lr_scheduler_configs)
        self.setup_precision_plugin()
        if fitting and self._num_clients is None and self.num_clients == 1:
            rank_zero_warn(
                f"{type(self).__name__} trains one client, which is ordinary training: there is one rank, and "
                f"num_clients is not set. For a federation pass strategy={type(self).__name__}(num_clients=...)."
            )
        if fitting:
            _optimizers_to_device(self.optimizers, self.root_device)
            self._setup_training(trainer)
        self.fit.evaluation = Evaluation(self.federation, self.lightning_module, self.batch_to_device)

    @override
    def on_train_start(self) -> None:
        super().on_train_start()
        assert self.lightning_module is not None
        warn_of_schedule_length(self.federation, self.lightning_module.trainer)
        if self._is_optimizer_state_auto:
            warn_of_discarded_state(self.federation, self.lightning_module.trainer)

    @override
    def on_train_end(self) -> None:
        super().on_train_end()
        assert self.lightning_module is not None
        for extension in self.federation.extensions:
            extension.finish(self.lightning_module.trainer)

    @override
    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: str | Path, storage_options: Any = None) -> None:
        with ExitStack() as stack:
            for extension in self.federation.extensions:
                stack.enter_context(extension.saving())
            super().save_checkpoint(checkpoint, filepath, storage_options)

    def _worker_results(self) -> dict[str, Any]:
        """What a forked or spawned rank returns to the process that started it."""
        return {} if self._dp_sgd is None else {"accountants": self._dp_sgd.accountants}

    def _take_worker_results(self, trainer: Trainer, results: dict[str, Any]) -> None:
        self._note_use(trainer)
        if trainer.state.fn == TrainerFn.FITTING:
            self._was_fitted_in_workers = True
            if self._dp_sgd is not None:
                self._dp_sgd.continue_with(results["accountants"], trainer.lightning_module)

    @override
    def _training_loader(self, dataloader: Any, trainer: Trainer) -> object:
        plan_rounds = partial(super()._training_loader, dataloader, trainer)
        for extension in self.federation.extensions:
            plan_rounds = partial(extension.training_loader, dataloader, plan_rounds)
        return plan_rounds()

    @override
    def teardown(self) -> None:
        if self.federation.has_bank:
            self.bank.own.stop_tracking()
        for extension in self.federation.extensions:
            extension.teardown()
        super().teardown()
        self._until_teardown.close()

    @property
    def _needs_equal_optimizers(self) -> bool:
        """Whether the algorithm takes this rank's learning rates for those of all clients."""
        return self.gathers_gradients or bool(declared(self, "own"))

    def _prepare_module(self, module: LightningModule) -> None:
        """Let the algorithm find its layers, and add its own parameters."""
        self.prepare(module)
        check_phases(type(self).__name__, self.phases, self.extra_models)
        self._until_teardown.enter_context(self._auxiliary.attached(module, self.federation))
        self.federation.policy.own_parameters = [*self._given_own_parameters, *self.personal_parameters()]

    def _agree_on_model(self, module: LightningModule, fitting: bool) -> None:
        """Check that all ranks have the same kind of model, and give them the same weights."""
        federation, resume = self.federation, self._resume
        facts = {"module": type(module).__name__, **model_facts(common_tensors(module, federation))}
        require_agreement(federation, "model", facts, SAME_MODEL)
        if fitting and not self.is_elastic:
            position = resume and (resume.header["round"], resume.header["joint_index"])
            kept = [len(callback.best_k_models) for callback in saving_callbacks(module.trainer)]
            facts = {"a checkpoint of the round and step": position, "checkpoints known to ModelCheckpoint": kept}
            require_agreement(federation, "checkpoint", facts, "Resume from the same checkpoint in its own folder.")
        is_continued = federation.has_bank and self._bank_of == (module, module.trainer)
        start_alike(
            module, federation, fitting, resumes=resume is not None or (is_continued and federation.ranks.are_sites)
        )

    def _setup_clients(self, trainer: Trainer, fitting: bool) -> None:
        """Make the rows, keep those of an earlier fit that this one continues, or read them from a checkpoint."""
        module, federation = self.lightning_module, self.federation
        assert module is not None
        federation.is_set_aside = False
        resume, self._resume = self._resume, None
        wanted = fitting or self.evaluate != "consensus"
        if resume is not None and wanted:
            if self._is_optimizer_state_auto and resume.header["settings"].get("optimizer_state", "reset") == "reset":
                federation.policy.optimizer_state = self._settings["optimizer_state"] = "reset"  # as the run began
            resume.check(self.fixed_settings, self._overridden_defaults)
            self.seed = resume.header["seed"]  # before the algorithm is set up, whose messages may be random
        elif federation.has_bank and self._bank_of == (module, trainer) and self.bank.is_exported_unchanged(module):
            self.bank.to(self.root_device)
            return
        elif not fitting:
            if self.evaluate != "consensus":
                has_forked = self._was_fitted_in_workers
                why = "they ended with the ranks of `fit`" if has_forked else "call `fit` with this Trainer first"
                raise ValueError(
                    f"evaluate={self.evaluate!r} needs the clients' own models, and there are none ({why}). Pass the "
                    "`ckpt_path` of a federated run, saved without save_weights_only, or set evaluate='consensus'."
                )
            federation.is_set_aside = True
            return
        self._buffer_shapes: dict[str, list[int]] | None = None if resume is None else resume.buffer_shapes
        self._begin(module)
        self._bank_of = (module, trainer)
        if resume is not None:
            loaded = [vector.clone() for vector in self.bank.consensus]
            resume.restore(federation)
            if not fitting:
                resume.restore_own_values(self.bank)
            resume.restore_written(federation)
            take_over_loaded(federation, loaded, resume.edits(loaded), self._begin_algorithm)
        self._resume = self._resumed = resume if fitting else None

    def _include_new_parameters(self, module: LightningModule) -> None:
        """Make the rows again if ``configure_optimizers`` has created or unfrozen parameters."""
        known = {*map(id, self.bank.parameters)} | probe_tensors(self.federation, module)
        has_new = any(parameter.requires_grad and id(parameter) not in known for parameter in module.parameters())
        if has_new and self._resume is None and not self.is_elastic:
            self.bank.export()
            self.model_to_device()
            start_alike(module, self.federation, fitting=True, resumes=False)
            self._begin(module)

    def _begin(self, module: LightningModule) -> None:
        """Everything as it is before the first round."""
        federation, exchange, policy = self.federation, self.exchange, self.federation.policy
        federation.bank = bank = ClientBank(
            module,
            exchange.clients,
            self.one_model,
            self.keeps_rows,
            in_host_memory=policy.rows_device == "cpu",
            own_parameters=policy.own_parameters,
            with_frozen=rows_include_frozen(module),
            probes=early_probes(federation, module),
            sharding=federation.sharding,
            buffer_shapes=self._buffer_shapes,
        )
        if federation.sharding is not None:
            exchange.whole_width = sum(layer.size for layer in bank.whole_layers[: len(bank.shared_layers)])
        exchange.deals_evenly = self._leaves_nothing_behind()
        hold_rows(federation, np.arange(self.num_clients if self.keeps_rows else 0))
        federation.round = federation.joint_index = federation.epoch_start = federation.first_round = 0
        federation.applied_rates = AppliedRates()
        federation.set_cohorts()
        federation.consensus_is_shown = True
        federation.turns = np.zeros(self.num_clients, dtype=np.int64)
        federation.legacy_data_order = federation.numbers_by_size = False
        for extension in federation.extensions:
            extension.reset(module)
        exchange.reset_counts()
        exchange.riders = bank.buffers if policy.float_buffers == "mix" else None
        if self.clock is not None:
            self.clock.reset()
        self._begin_algorithm()

    def _begin_algorithm(self) -> None:
        federation = self.federation
        federation.state = DeclaredState(self, federation.bank)
        self.setup_algorithm(federation.rows, federation.exchange)
        federation.state.remember()

    def _leaves_nothing_behind(self) -> bool:
        """Whether a client has no state between rounds, so that any rank can train it."""
        has_scaler = getattr(self.precision_plugin, "scaler", None) is not None
        has_state = self.keeps_rows or bool(declared(self, "own")) or bool(self.bank.counters.width)
        has_state = has_state or self.bank.own.may_change or self.federation.sources is not None
        return self.optimizer_state_policy == "reset" and not has_state and not has_scaler

    def _setup_training(self, trainer: Trainer) -> None:
        module = self.lightning_module
        assert module is not None
        check_training(self.federation, module)
        keep_gradients = not module.automatic_optimization or trainer.accumulate_grad_batches > 1
        self.bank.training.use(self.optimizers, getattr(self.precision_plugin, "scaler", None), keep_gradients)
        self.fit.joint_step = joint_step_for(self.federation, module)
        self._until_teardown.enter_context(self._keeping_last_step(trainer))
        for extension in self.federation.extensions:
            extension.start_training(self.fit.joint_step.local, self._until_teardown)
