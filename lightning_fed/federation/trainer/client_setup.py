"""Creates the clients of a Trainer call from the user's module, or restores them from a checkpoint."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

import numpy as np
from torch import Tensor

from lightning_fed._lightning import LightningModule, Trainer, TrainerFn, _optimizers_to_device, rank_zero_warn
from lightning_fed.federation.callbacks.probes import early_probes, probe_tensors
from lightning_fed.federation.checkpoints.folders import saving_callbacks
from lightning_fed.federation.checks.runtime_checks import new_parameters
from lightning_fed.federation.checks.settings import rows_include_frozen
from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.clients.exported import is_exported_unchanged
from lightning_fed.federation.clients.parameters import trainable_parameters
from lightning_fed.federation.clients.shared_memory import tie_identical_buffers
from lightning_fed.federation.clients.state import declared
from lightning_fed.federation.data.client_evaluation import ClientEvaluationData
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.launch.agreement import SAME_MODEL, compare_optimizers, model_facts, require_agreement
from lightning_fed.federation.module.auxiliary import Auxiliary, join_auxiliary
from lightning_fed.federation.module.lazy_layers import initialize_lazy_layers
from lightning_fed.federation.module.memory_format import kept_memory_format
from lightning_fed.federation.module.rnn_dropout import layerwise_rnn_dropout
from lightning_fed.federation.plan.phases import check_phases
from lightning_fed.federation.rounds.evaluation import Evaluation
from lightning_fed.federation.trainer.checkpointing import Checkpointing
from lightning_fed.federation.trainer.data_loading import DataLoading
from lightning_fed.federation.trainer.strategy_hooks import StrategyHooks
from lightning_fed.federation.trainer.sync_batchnorm import batch_norm_within_clients
from lightning_fed.module_state.weight_views import attributes, warn_of_weight_views

if TYPE_CHECKING:
    from lightning_fed.federation.checkpoints.resuming import FederationCheckpoint


class ClientSetup:
    """The ``setup`` of one strategy, which it calls back where algorithms may override a step."""

    _moves_module = True  # to the device, before extensions wrap it
    _can_broadcast = True  # weights, also after the ranks have started

    def __init__(self, fit: Fit, checkpointing: Checkpointing, data: DataLoading) -> None:
        self.fit, self.federation, self._checkpointing, self._data = fit, fit.federation, checkpointing, data
        self._auxiliary = Auxiliary()
        self._saved_columns: dict[str, Any] | None = None  # in the rows of a checkpoint
        self._prepared: dict[str, bool] = {}  # requires_grad as the last fit's algorithm found and left it

    def run(self, strategy: StrategyHooks, trainer: Trainer) -> None:
        """Prepare the module, the clients and, in a fit, their training; a collective call."""
        federation, module, stack = self.federation, strategy._connected_module, strategy._until_teardown
        fitting, algorithm = trainer.state.fn == TrainerFn.FITTING, federation.algorithm
        assert strategy.accelerator is not None and strategy.model is not None
        batch_norm_within_clients(self.fit, strategy._layer_sync is not None, stack)
        strategy.accelerator.setup(trainer)
        strategy.model = strategy.precision_plugin.convert_module(strategy.model)
        for extension in federation.extensions:
            extension.check_module(module)
        if self._moves_module:
            strategy.model_to_device()
        if fitting:
            initialize_lazy_layers(module, strategy.exchange.clients[0])
        tie_identical_buffers(module)
        with nullcontext() if fitting else self._as_fitted(module, stack), self._as_first_frozen(module):
            before = grad_flags(module)
            algorithm.prepare(module)
            if fitting:
                self._prepared = dict(before.items() & grad_flags(module).items())
            check_phases(type(strategy).__name__, algorithm.phases, algorithm.extra_models)
            stack.enter_context(self._auxiliary.attached(module, federation))
        federation.policy.own_parameters = [*strategy._given_own_parameters, *algorithm.personal_parameters()]
        # FSDP makes views of a block's inputs, for which torch's BatchNorm can be wrong in channels-last format.
        stack.enter_context(kept_memory_format(module, converts_inputs=self._moves_module))
        federation.status.of_any = None
        if strategy.world_size > 1:
            strategy._agree_on_model(module, fitting)
        for extension in federation.extensions:
            extension.wrap_module(module, stack)
        with self._as_saved(module, fitting):
            self._setup_clients(strategy, module, fitting)
        if fitting:
            self._setup_training(strategy, module)
        else:
            strategy.setup_precision_plugin()
        data = self.fit.evaluation_data = ClientEvaluationData(federation, trainer)
        results = self.fit.client_metrics = {} if fitting else self.fit.client_metrics
        kind = federation.class_for(Evaluation)
        self.fit.evaluation = kind(federation, module, data.ids, results)
        if federation.has_bank:  # also in evaluation, where a client that has not trained may install them
            federation.bank.own.hooks.follow(self.fit.patches)
        federation.align_parameters()

    @contextmanager
    def _as_fitted(self, module: LightningModule, until_teardown: ExitStack) -> Iterator[None]:
        """Inside, a module that was frozen for evaluation has the trainable parameters of its fit."""
        flags, resume = self._prepared if self.fit.has_clients_of(module) else {}, self._checkpointing.resume
        if resume and not flags and not any(each.requires_grad for each in module.parameters()):
            flags = {name: True for name, _ in resume.header.get("layers", {}).get("rows", ())}
        with ExitStack() as undo:
            for name, parameter in module.named_parameters():
                if (flag := flags.get(name, parameter.requires_grad)) != parameter.requires_grad:
                    undo.callback(parameter.requires_grad_(flag).requires_grad_, not flag)
                    until_teardown.callback(parameter.requires_grad_, not flag)  # an algorithm may restore what it saw
            yield

    @contextmanager
    def _as_first_frozen(self, module: LightningModule) -> Iterator[None]:
        """Inside, the parameters that the run has unfrozen so far are frozen, as when the algorithm first saw them."""
        names = self.fit.unfrozen or (self.federation.bank.unfrozen if self.fit.has_clients_of(module) else [])
        late = {name: each for name, each in module.named_parameters() if name in names}
        are_trained = [each.requires_grad or name in self.fit.unfrozen for name, each in late.items()]
        for parameter in late.values():
            parameter.requires_grad_(False)
        try:
            yield
        finally:
            for parameter, is_trained in zip(late.values(), are_trained):
                parameter.requires_grad_(is_trained)

    @contextmanager
    def _as_saved(self, module: LightningModule, fitting: bool) -> Iterator[None]:
        """Inside, only probes and the parameters in the rows of a checkpoint are trainable."""
        resume = None if fitting and rows_include_frozen(module) else self._checkpointing.resume
        names = {name for name, _ in resume.header.get("layers", {}).get("rows", ())} if resume else set()
        probes = {each for probe in early_probes(self.federation, module) for each in probe.parameters()}
        parameters = {name: each for name, each in module.named_parameters() if each not in probes}
        has_all = bool(names) and names <= parameters.keys()
        with ExitStack() as undo:
            for name, parameter in parameters.items():
                if parameter.requires_grad != (is_saved := name in names) and (is_saved or has_all):
                    undo.callback(parameter.requires_grad_(is_saved).requires_grad_, not is_saved)
            yield

    def _setup_clients(self, strategy: StrategyHooks, module: LightningModule, fitting: bool) -> None:
        """Create the clients, keep those of an earlier fit that this one continues, or read them from a checkpoint."""
        federation, resume = self.federation, self._checkpointing.resume
        federation.is_set_aside, self._checkpointing.resume = False, None
        has_fitted = self.fit.has_clients_of(module) or self._checkpointing.was_fitted_in_workers
        if not fitting:
            saved_ids = None if resume is None else resume.header.get("client_ids")
            ids = saved_ids or (federation.data.ids if has_fitted else None)
            federation.data.ids = ids if len(ids or ()) == federation.num_clients else None
        if resume is not None and (fitting or federation.policy.evaluate != "consensus"):
            if (
                strategy._is_optimizer_state_auto
                and resume.header["settings"].get("optimizer_state", "reset") == "reset"
            ):
                federation.policy.optimizer_state = strategy._settings["optimizer_state"] = "reset"  # as the run began
            resume.check(strategy.fixed_settings, strategy._overridden_defaults)
            strategy.seed = resume.header["seed"]  # before the algorithm is set up, whose messages may be random
            self._restore_clients(strategy, resume, fitting)
            self._checkpointing.resume = self._data.resumed = resume if fitting else None
        elif self.fit.has_clients_of(module) and self._is_unchanged(module):
            federation.bank.to(strategy.root_device)
            if fitting:  # what hooks write before the first step must reach the clients
                federation.bank.bind_consensus()
        elif fitting:
            if self.fit.has_clients_of(module) and federation.round and new_parameters(federation, module):
                rank_zero_warn(
                    "The module has other trainable parameters than in this Trainer's last fit, so a new federation "
                    "starts from its weights, without the clients' state. Freeze copies that hooks create."
                )
            self._saved_columns = self._data.resumed = None
            strategy._begin(module)
        elif federation.policy.evaluate == "consensus":
            federation.is_set_aside = True
        elif not (has_fitted or federation.policy.cross_evaluate):
            federation.is_set_aside = True
            rank_zero_warn(
                "There are no trained client models, so the module's weights are evaluated for every client. For "
                "their own models, pass the `ckpt_path` of a federated run, saved without save_weights_only."
            )
        else:
            has_forked = self._checkpointing.was_fitted_in_workers
            why = "they ended with the ranks of `fit`" if has_forked else "call `fit` with this Trainer first"
            if self.fit.has_clients_of(module):
                why = "the module's weights have changed since the fit"
            raise ValueError(
                f"evaluate={strategy.evaluate!r} needs the clients' own models, and there are none ({why}). Pass the "
                "`ckpt_path` of a federated run, saved without save_weights_only, or set evaluate='consensus'."
            )

    def _setup_training(self, strategy: StrategyHooks, module: LightningModule) -> None:
        federation, trainer = self.federation, module.trainer
        with self._auxiliary.hidden(module):
            strategy.setup_optimizers(trainer)
        join_auxiliary(module, strategy.optimizers)
        if new_parameters(federation, module) and self._checkpointing.resume is None and self._can_broadcast:
            federation.bank.export()  # configure_optimizers has created or unfrozen some, so the rows are made again
            strategy.model_to_device()
            self._start_alike(module, fitting=True, resumes=False)
            strategy._begin(module)
        self._compare_training(trainer)
        strategy.setup_precision_plugin()
        if strategy._num_clients is None and strategy.num_clients == 1:
            rank_zero_warn(
                f"{type(strategy).__name__} trains one client, which is ordinary training: there is one rank, and "
                f"num_clients is not set. For a federation pass strategy={type(strategy).__name__}(num_clients=...), "
                "or data of several clients."
            )
        _optimizers_to_device(strategy.optimizers, strategy.root_device)
        strategy._until_teardown.enter_context(layerwise_rnn_dropout(module))
        strategy._select_features()  # the module has all its layers by now
        self.fit.start_training(module)
        self._checkpointing.keep_last_step(trainer, strategy._settings, strategy._until_teardown)
        if federation.num_clients > 1:  # a single client's hooks find it as in plain Lightning
            self.fit.patches.wrap(trainer._checkpoint_connector, "dump_checkpoint", self._checkpointing.dump)
        for extension in federation.extensions:
            extension.start_training(self.fit.joint_step.local, strategy._until_teardown)

    def agree_on_model(self, module: LightningModule, fitting: bool) -> None:
        """Check that all ranks have the same kind of model and checkpoint, and give them the same weights."""
        facts = {"module": type(module).__name__, **model_facts(self._common_tensors(module))}
        require_agreement(self.federation, "model", facts, SAME_MODEL)
        if fitting:
            self._agree_on_checkpoint(module)
        self._start_alike(module, fitting, self._continues(module))

    def _is_unchanged(self, module: LightningModule) -> bool:
        """Clients can also be evaluated with a layer that a hook has added since their last step."""
        evaluates_clients = module.trainer.state.fn != "fit" and self.federation.policy.evaluate != "consensus"
        return is_exported_unchanged(self.federation.bank, module, may_have_more=evaluates_clients)

    def _common_tensors(self, module: LightningModule) -> dict[str, Tensor]:
        from lightning_fed.federation.module.initial_model import common_tensors  # a single rank compares nothing

        return common_tensors(module)

    def _continues(self, module: LightningModule) -> bool:
        return self._checkpointing.resume is not None

    def _agree_on_checkpoint(self, module: LightningModule) -> None:
        resume = self._checkpointing.resume
        position = resume and (resume.header["round"], resume.header["joint_index"])
        kept = [len(callback.best_k_models) for callback in saving_callbacks(module.trainer)]
        facts = {"a checkpoint of the round and step": position, "checkpoints known to ModelCheckpoint": kept}
        require_agreement(self.federation, "checkpoint", facts, "Resume from the same checkpoint in its own folder.")

    def _start_alike(self, module: LightningModule, fitting: bool, resumes: bool) -> None:
        if self.federation.ranks.world_size > 1:
            from lightning_fed.federation.module.initial_model import broadcast_module

            broadcast_module(module, self.federation.ranks)

    def _compare_training(self, trainer: Trainer) -> None:
        algorithm = self.federation.algorithm
        uses_rates = algorithm.gathers_gradients or bool(declared(algorithm, "own"))  # this rank's, for all clients
        compare_optimizers(self.federation, trainer.optimizers, uses_rates)

    def _restore_clients(self, strategy: StrategyHooks, saved: FederationCheckpoint, fitting: bool) -> None:
        from lightning_fed.federation.checkpoints.restoring import restore_clients

        self._saved_columns = saved.columns()
        strategy._begin(module := strategy._connected_module)
        if saved.header.get("balances_cohorts"):  # whatever attributes the module has gained since
            self.federation.exchange.balances_cohorts = not has_client_state(self.federation, module)
        restore_clients(saved, self.federation, fitting, self.fit.begin_algorithm)

    def create_clients(self, module: LightningModule) -> None:
        """Everything as it is before the first round."""
        federation = self.federation
        algorithm, exchange, policy = federation.algorithm, federation.exchange, federation.policy
        callbacks = module.trainer.callbacks  # type: ignore[attr-defined]
        of_callbacks = [(type(each).__name__, each) for each in callbacks]  # whose `setup` has run
        warn_of_weight_views(module, [*attributes(module), *of_callbacks])
        bank = ClientBank(
            module,
            exchange.clients,
            algorithm.one_model,
            algorithm.keeps_rows,
            in_host_memory=policy.rows_device == "cpu",
            own_parameters=policy.own_parameters,
            with_frozen=rows_include_frozen(module),
            probes=early_probes(federation, module),
            sharding=federation.sharding,
            **(self._saved_columns or {}),
        )
        federation.start_over(bank)
        exchange.balances_cohorts = not (has_client_state(federation, module) or bank.own.may_change)
        exchange.hold(np.arange(federation.num_clients if algorithm.keeps_rows else 0))
        bank.hold(exchange.present.tolist())
        for extension in federation.extensions:
            extension.reset(module)
        exchange.reset_counts()
        exchange.averaged_buffers = bank.buffers if policy.float_buffers == "mix" else None
        if federation.clock is not None:
            federation.clock.reset()
        self.fit.begin_algorithm()
        self.fit.clients_of = module, module.trainer

    def count_parameters(self, module: LightningModule) -> int:
        """The elements of a whole row, also before there are clients."""
        if self.fit.has_clients_of(module):  # steps may freeze layers
            return sum(layer.size for layer in self.federation.bank.whole_layers)
        probes = probe_tensors(self.federation, module)
        in_rows = trainable_parameters(module, rows_include_frozen(module)).values()
        return sum(parameter.numel() for parameter in in_rows if id(parameter) not in probes)


def has_client_state(federation: Federation, module: LightningModule) -> bool:
    """Whether a client keeps anything between rounds; otherwise any rank can train it."""
    algorithm, bank = federation.algorithm, federation.bank
    has_scaler = getattr(module.trainer.precision_plugin, "scaler", None) is not None
    has_state = algorithm.keeps_rows or bool(declared(algorithm, "own")) or bool(bank.counters.width)
    return has_state or has_scaler or federation.policy.optimizer_state == "keep" or federation.sources is not None


def grad_flags(module: LightningModule) -> dict[str, bool]:
    return {name: each.requires_grad for name, each in module.named_parameters()}
