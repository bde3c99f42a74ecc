"""Decides which batch hooks of callbacks run for every client, and which of the others see the consensus model."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property, partial
from inspect import getmembers, isfunction
from itertools import combinations
from typing import TYPE_CHECKING

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import AveragedModel
from torchmetrics import Metric

from lightning_fed._lightning import (
    Callback,
    Checkpoint,
    EarlyStopping,
    LearningRateMonitor,
    LightningModule,
    ProgressBar,
    ThroughputMonitor,
    WeightAveraging,
)
from lightning_fed.federation.callbacks.hook_analysis import UNKNOWN, Argument, reads, user_functions, writes_in_place
from lightning_fed.federation.checks.running_sums import shared_counter
from lightning_fed.federation.clients.callback_numbers import named_callbacks
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.steps.hooks_in_use import END, IN_A_STEP, START, EngineCallback, is_in_use
from lightning_fed.module_state.shared_values import names_in

if TYPE_CHECKING:
    from lightning_fed.federation.callbacks.weight_writers import HookTrial

ONCE_PER_STEP = (ProgressBar, Checkpoint, EarlyStopping, ThroughputMonitor, WeightAveraging)
# A hook that uses one of these serves all clients of its rank, or must be called equally often on all ranks.
OF_ALL_CLIENTS = {
    *("joint_batch", "save_checkpoint", "refresh_consensus", "consensus_distance"),
    *("all_gather", "all_gather_object", "all_reduce", "barrier", "broadcast", "reduce_boolean_decision"),
}
WEIGHTS = {"parameters", "named_parameters", "get_parameter", "state_dict", "weight", "bias", "forward", "eval"}
# A hook that uses one of these needs a client's gradients, or asks for the consensus model itself when it is due.
OF_A_CLIENT = {"grad", "undisturbed", "refresh_consensus"}
MAY_SET_RATES = (START, END, *IN_A_STEP, "on_train_epoch_start", "on_train_epoch_end")
COPIES = {"clone", "deepcopy", "AveragedModel"}  # with which a hook may create an average in its first call


class BatchHook:
    """What the code of a callback's ``on_train_batch_start`` or ``on_train_batch_end`` does.

    Attributes:
        choice: the callback's ``runs_per_client``, or None.
        may_write: the user's code in it changes some tensor in place.
        names: the attributes and globals that the user's code in it uses.

    Raises:
        ValueError: if ``runs_per_client`` is not a bool.
    """

    def __init__(self, callback: Callback, name: str, module: LightningModule) -> None:
        self.callback, self.name, self._module = callback, name, module
        self._hook = getattr(callback, name)
        self.choice = getattr(callback, "runs_per_client", None)
        if self.choice not in (True, False, None):
            raise ValueError(
                f"{type(callback).__name__}.runs_per_client is {self.choice!r}. Set it to True to run its batch hooks "
                "for every client's minibatch, or to False to run them once per Trainer step."
            )
        self.choice = None if self.choice is None else bool(self.choice)
        functions = user_functions(self._hook, callback)
        self._is_users = bool(functions)
        self.may_write = any(writes_in_place(function.__code__) for function in functions)
        self.names: set[str] = set().union(*(names_in(function.__code__) for function in functions))

    def _reads(self, module: object, batch: object) -> bool:
        outputs = [UNKNOWN] if self.name == END else []
        return reads(self._hook, [UNKNOWN, module, *outputs, batch, UNKNOWN])

    @cached_property
    def reads_batch(self) -> bool:
        is_of_libraries = isinstance(self.callback, ONCE_PER_STEP) and not self._is_users
        return not is_of_libraries and self._reads(self._module, Argument())

    @cached_property
    def reads_weights(self) -> bool:
        """Whether it uses parameters or layers, or hands the module to code that may."""

        def has_weights(name: str) -> bool:
            layer = self._module._modules.get(name)
            return name in self._module._parameters or (isinstance(layer, nn.Module) and not isinstance(layer, Metric))

        if isinstance(self.callback, ONCE_PER_STEP) or not self._is_users:
            return False
        return bool(self.names & WEIGHTS) or self._reads(
            Argument(lambda name: name in WEIGHTS or has_weights(name)), UNKNOWN
        )

    @property
    def may_reach_weights(self) -> bool:
        """Whether it reads them or calls one of the user's methods of the module; only a trial tells what that does."""
        methods = {name for name, _ in getmembers(type(self._module), isfunction)} - {*dir(LightningModule)}
        return self.reads_weights or self._reads(Argument(methods.__contains__), UNKNOWN)

    @cached_property
    def trial(self) -> HookTrial:
        from lightning_fed.federation.callbacks.weight_writers import HookTrial

        may_write = self.may_write or any(isinstance(layer, AveragedModel) for layer in self._module.modules())
        return HookTrial(self.callback, self.name, self._module, may_write and self.reads_weights)

    def runs_per_client(
        self, keeps_weights: Callable[[Callback], bool], hides_clients: bool, one_model: bool = False
    ) -> bool:
        if self.choice is not None:
            return self.choice
        if isinstance(self.callback, ONCE_PER_STEP) or self.names & OF_ALL_CLIENTS:
            return False
        if not self.reads_batch:
            if hides_clients or not self._is_users:
                return False
            may_constrain = not (one_model or keeps_weights(self.callback))
            return self.trial.updates_copy(self.may_reach_weights) or (may_constrain and self.trial.constrains)
        is_distributed = any(isinstance(value, DistributedDataParallel) for value in vars(self.callback).values())
        is_average = self.name == END and keeps_weights(self.callback)
        return not (is_distributed or is_average or (hides_clients and self.reads_weights))


def assign_roles(fit: Fit, module: LightningModule) -> None:
    """Arrange how the batch hooks of the Trainer's callbacks are called in this fit; a collective call."""
    federation, hooks, kept_aside = fit.federation, fit.joint_step.hooks, fit.between_steps.kept_aside
    callbacks: list[Callback] = module.trainer.callbacks  # type: ignore[attr-defined]
    in_use = [
        BatchHook(callback, name, module)
        for callback in callbacks
        for name in (START, END)
        if not isinstance(callback, EngineCallback) and is_in_use(name, callback, Callback)
        if callable(getattr(callback, name))
    ]
    has_readers = has_averages = has_writers = False
    one_model = federation.num_clients == 1 or federation.bank.one_model  # which one write serves
    is_private = federation.algorithm.hides_clients
    for hook in in_use:
        callback, name = hook.callback, hook.name
        # Lightning's own call at the end of a step is that of a single client, and follows the schedulers.
        # It also follows the module's hook, which a write to the weights must precede.
        is_late = name == END and is_in_use(END, module) and hook.may_write and hook.reads_weights
        is_alone = name == END and federation.num_clients == 1 and not is_late
        if not is_alone and hook.runs_per_client(kept_aside.are_in, is_private, one_model and not is_late):
            hooks.callbacks.call_per_client(callback, name, fit.patches)
            continue
        if isinstance(callback, LearningRateMonitor) and not hook.names and hooks.callbacks.per_client[name]:
            from lightning_fed.federation.callbacks.rate_monitor import postpone_monitor

            postpone_monitor(callback, hooks, fit.patches)
            continue
        if name == END and hook.choice is None and hook.names and federation.num_clients > 1:
            from lightning_fed.step_watchers.step_outputs import watch_outputs

            sums, is_exact = is_in_use("on_train_epoch_end", callback, Callback), "type" in hook.names
            if not is_exact or reads(getattr(callback, END), [UNKNOWN, UNKNOWN, Argument(), UNKNOWN, UNKNOWN]):
                watch_outputs(callback, federation, sums, is_exact, fit.patches)
        if name == END and hook.choice is None and hook.names and len(federation.exchange.clients) > 1:
            from lightning_fed.federation.steps.recorded_values import RecordedValues

            RecordedValues(callback, federation, fit.patches)
        may_wait = name == END or "save_checkpoint" not in hook.names
        if hooks.transfer.are_in_use and may_wait and ("parts" in hook.names or hook.reads_batch):
            hooks.callbacks.call_after_transfer(callback, name, fit.patches)
        keeps_weights = bool(hook.names) and not isinstance(callback, ONCE_PER_STEP) and kept_aside.are_in(callback)
        reads_weights = hook.reads_weights and not hook.names & OF_A_CLIENT
        is_average = keeps_weights or (reads_weights and (hook.choice is False or bool(hook.names & COPIES)))
        may_try = reads_weights and hook.may_write and not (is_average or one_model or is_private or hook.reads_batch)
        fit.between_steps.may_keep_weights |= may_try and not hook.trial.writes
        has_readers |= reads_weights
        fit.between_steps.readers += [type(callback).__name__] * (reads_weights or is_average)
        has_averages |= is_average
        has_writers |= hook.reads_weights and hook.may_write and not (is_average or (may_try and hook.trial.averages))
    hooks.local.shows_gradients = hooks.local.sees_ends or any(hook.name == END and hook.names for hook in in_use)
    if module.trainer.ckpt_path and module.trainer.global_step:
        from lightning_fed.federation.checkpoints.resumed_schedulers import (
            reconnect_schedulers,
            watch_unsaved_schedulers,
        )

        reconnect_schedulers(module)
        watch_unsaved_schedulers(module, fit.patches)
    if federation.num_clients > 1:
        watch_rates(fit, module)
        if hooks.local.sees_ends and not module._compiler_ctx:
            from lightning_fed.federation.checks.lagging_schedules import EndHookSchedules

            EndHookSchedules(hooks, fit.patches)
    watch_order(fit, module, in_use)
    # A write such as clipping may change nothing in the consensus model, and would silently miss the clients.
    has_averages &= not (has_writers or fit.between_steps.may_keep_weights)
    fit.between_steps.show_consensus(has_readers and not has_writers, has_averages)


def watch_order(fit: Fit, module: LightningModule, in_use: list[BatchHook]) -> None:
    """Watch the user's hooks that run once per Trainer step, and thereby change places with a per-client one."""
    for name, calls in fit.joint_step.hooks.callbacks.per_client.items():
        listed = [(each, any(each.callback is owner for owner, _ in calls)) for each in in_use if each.name == name]
        pairs = combinations(listed if name == END else listed[::-1], 2)
        swapped = [(a.callback, b.callback) for (a, is_own), (b, is_each) in pairs if a.names and is_each > is_own]
        if swapped and not module._compiler_ctx:
            from lightning_fed.federation.callbacks.hook_order import HookOrder

            HookOrder(module, name, swapped).install(calls, fit.patches)


def watch_rates(fit: Fit, module: LightningModule) -> None:
    """Watch the callbacks that have a hook in the clients' turns for whether they affect training."""
    hooks = fit.joint_step.hooks.callbacks
    per_client = hooks.per_client[START] + hooks.per_client[END]
    for name, callback in named_callbacks(module.trainer):
        used = [hook for hook in MAY_SET_RATES if is_in_use(hook, callback, Callback)]
        has_turns = not {*used}.isdisjoint(IN_A_STEP) or any(owner is callback for owner, _ in per_client)
        if isinstance(callback, EngineCallback) or not has_turns:
            continue
        from lightning_fed.federation.steps.callback_state import CallbackState
        from lightning_fed.federation.steps.rate_callbacks import RateCallback

        watched = RateCallback(name, callback, fit.joint_step.local, shared_counter(callback, per_client))
        hooks.watched[id(callback)] = watched
        fit.patches.hide_from_copies(callback)
        for hook in used:
            fit.patches.wrap(callback, hook, watched.run)
        if len(fit.federation.exchange.clients) > 1:
            state = CallbackState(name, callback, fit.joint_step.local, watched.is_handled)
            for hook in {*used}.intersection(IN_A_STEP):
                fit.patches.wrap(callback, hook, partial(state.run, hook))
            for hook in {*used}.difference(IN_A_STEP, (START, END)):
                fit.patches.wrap(callback, hook, state.run_for_epoch)
            for hook, calls in hooks.per_client.items():
                calls[:] = [
                    (each, partial(state.run, hook, call) if each is callback else call) for each, call in calls
                ]
