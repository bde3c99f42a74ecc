"""One client's turn: the user's ``training_step`` on its minibatch, and the corrections of its gradient."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_fed._lightning import LightningModule, is_param_in_hook_signature
from lightning_fed.federation.algorithm import Algorithm, Local
from lightning_fed.federation.clients.logs import ClientLogs
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.joint_batch import ClientBatch, JointBatch
from lightning_fed.federation.plan.randomness import Stream, derive_seed, seed_generators
from lightning_fed.federation.plan.sources.loaders import batch_size_of
from lightning_fed.federation.steps.backward import Backward
from lightning_fed.federation.steps.client_rates import common_rates, rates_of
from lightning_fed.federation.steps.direct_calls import direct_step, is_plain_sgd
from lightning_fed.federation.steps.hooks_in_use import EntrywiseCallback, hooks_of_a_step, precision_context_is_empty
from lightning_fed.federation.steps.scheduler_steps import SchedulerSteps
from lightning_fed.federation.steps.single_samples import (
    skipping_remainder,
    unsynchronized_norms,
    with_running_statistics,
)
from lightning_fed.module_state.layer_flags import LayerFlags
from lightning_fed.module_state.shared_values import parameters_of
from lightning_fed.second_pass import MissingForward, isolated, without_metrics

if TYPE_CHECKING:  # plain SGD needs none
    from lightning_fed.federation.steps.flat_step import FlatStep


class LocalStep:
    """Runs one client's minibatches.

    Attributes:
        joint: the current joint step, and ``batch_idx`` its number in the epoch.
        step_arguments: those of the user's ``training_step`` after the minibatch.
        part: the minibatch of the client whose turn it is.
        has_context: the algorithm gives modules a ``client_context``.
        hooks_in_use: the overridden hooks inside a local step.
        gradient_step: for algorithms that exchange gradients.
        stepped: the optimizers that this turn has stepped in manual optimization; else None.
        is_in_lightning: Lightning is stepping an optimizer.
        flat: the flat step of the last optimizer, if it has one.
        follow_changes: to call between user code and a step.
        sees_ends: a hook runs after each client's step.
        shows_gradients: user code runs after a step, for each client or once, and may read its gradients.
    """

    def __init__(self, federation: Federation, module: LightningModule) -> None:
        self.federation, self.module, self.bank = federation, module, federation.bank
        self.precision = module.trainer.precision_plugin
        ranks, layout = federation.ranks, federation.layout
        per_client, is_alone = federation.policy.log_clients, ranks.world_size == 1
        self.logs = ClientLogs(module, on_step=True, on_epoch=False, per_client=per_client, is_alone=is_alone)
        self.passes = federation.class_for(Backward)(federation, module)
        self.find_hooks(module.trainer.callbacks)  # type: ignore[attr-defined]
        self.schedulers = SchedulerSteps(module, self.bank, is_paused=self.passes.is_repeating)
        self.joint: JointBatch | None = None
        self.batch_idx = 0
        self.step_arguments: tuple[int, ...] = ()
        self.part: ClientBatch | None = None
        self.device = ranks.device
        self._seed, self._replica = federation.seed, layout.replica_of_rank(ranks.global_rank)
        self.context_is_empty = precision_context_is_empty(self.precision)
        self.takes_batch_idx = is_param_in_hook_signature(module.training_step, "batch_idx", min_args=2)
        self.gradient_step = None
        if federation.algorithm.gathers_gradients:
            from lightning_fed.federation.steps.gradient_step import GradientStep

            self.gradient_step = GradientStep(federation)
        self.has_context = type(federation.algorithm).context is not Algorithm.context
        self._changes_step = federation.algorithm.changes_loss
        self.stepped: list[Optimizer] | None = None
        self.is_in_lightning = False
        self.applied_rates: tuple[float, ...] | None = None  # of the present turn's last update by Lightning
        self._first_rates: dict[tuple[int, str], tuple[float, ...]] = {}  # of the joint step's first client
        self._with_single: set[int] = set()  # clients with one sample in a minibatch of the window, which SAM repeats
        self._rates_before: set[tuple[int, float]] = set()  # the latest `training_step`
        self._rate_changes: dict[str, set[object]] = {}  # by the clients of the joint step, up to each moment
        self._corrections: list[Callable[[Tensor, Tensor, Local], None]] = []
        self._norms = unsynchronized_norms(module, ranks.replicas is not None)
        self._tried: Optimizer | None = None
        self.flat: FlatStep | None = None
        self.follow_changes: Callable[[], object] = int  # does nothing, and can be pickled
        self.flags, self.sees_ends, self.shows_gradients = LayerFlags(module), False, False
        self.before_turn: Callable[[ClientBatch], object] = id

    def find_hooks(self, callbacks: list[Any]) -> None:
        self.hooks_in_use = hooks_of_a_step(self.module, self.precision)
        self.passes.uses_hooks = bool(self.hooks_in_use)
        self._entrywise = [callback for callback in callbacks if isinstance(callback, EntrywiseCallback)]

    def begin(self, joint: JointBatch, batch_idx: int) -> None:
        """Lightning has come to the next batch."""
        self.move_to(joint, batch_idx)
        self.schedulers.begin_step(self.federation, joint)
        self.settle()
        self.flags.begin_step()
        self.bank.optimizer_attributes.begin_step(self.module.trainer)
        # All steps of the rounds 0, 1, 2, 4, 8, ..., and the first one of every round.
        self.bank.own.begin_step(compares_all=joint.index == 0 or joint.round & (joint.round - 1) == 0)
        if begins_window := joint.index % self.federation.sampler.work.accumulate == 0:
            self._with_single.clear()
        self.passes.begin_step(begins_window=begins_window)
        correctors = *self.federation.rules, self.federation.algorithm  # callbacks may have added rules
        self._corrections = [each.correct for each in correctors if each.corrects]

    def move_to(self, joint: JointBatch, batch_idx: int) -> None:
        self.joint, self.batch_idx, self._first_rates, self._rate_changes = joint, batch_idx, {}, {}
        self.step_arguments = (batch_idx,) if self.takes_batch_idx else ()
        self.bank.training.drop_spent()
        self.bank.sync()  # a client that stays bound must round like one that is bound again

    def rows_changed(self) -> None:
        """Drop what depends on the layout of the rows."""
        self.passes.forget()
        if self.gradient_step is not None:
            self.gradient_step.follow()

    def settle(self) -> None:
        """Rates that were changed by hand, or by schedulers, are everybody's; each client's code goes on from there."""
        self.bank.training.entries.begin_step()
        self.schedulers.settle()
        self._record_rates()

    def _record_rates(self, only: Optimizer | None = None) -> None:
        if self.joint is not None:
            step = self.joint.index // self.federation.sampler.work.accumulate
            self.federation.position.applied_rates.record(step, self.bank.training.optimizers, only)

    def _note_rate_change(self, moment: str) -> None:
        """Compare how clients change the common rates; one that an optimizer sets is its client's own."""
        if self.part is None or self.passes.is_second:
            return
        if self.part.is_last and not self.federation.position.joint_batch.is_last_of_round:
            return  # it may do what others do later
        changes = self._rate_changes.setdefault(moment, set())
        changes.add(frozenset(common_rates(self.bank) - self._rates_before))
        if len(changes) > 1:
            warnings.warn(
                "Clients end a step with different learning rates, but all clients of a rank begin the next "
                "step with the last one's. If a step or a hook reads, scales or keeps that rate, store it in an "
                "attribute of the module, and assign it at the start of every step.",
                stacklevel=1,
            )

    def _compare_rates(self, optimizer: Optimizer, moment: str) -> None:
        """A rank records one rate for each step, by which some algorithms divide all of its clients' updates."""
        method = self.part is not None and self.federation.single_step_required_by
        if method and self._first_rates.setdefault((id(optimizer), moment), rates := self.rates()) != rates:
            warnings.warn(
                f"Clients take the same step at different learning rates, but {method} divides all their updates by "
                "the last one's. Let the rate depend only on the step, or scale the loss instead.",
                stacklevel=1,
            )

    # ------------------------------------------------------------------------------------------------------ its turn

    def enter(self, part: ClientBatch) -> None:
        """It is this client's turn: the module, the optimizers and the generators become its own."""
        self.before_turn(part)
        self.bank.own.begin_turn(part.client)
        if part.client != self.bank.bound:
            if self.part is not part:  # else its turn goes on, with the rates that its hook has set
                self.bank.training.entries.begin_turn()
            self.bank.bind_client(part.client)
        self.part, self.bank.own.minibatch = part, part.batch
        self.passes.part, self.passes.seed, self.passes.weight = part, self.seed_of(part), part.weight
        seed_generators(self.passes.seed, self.device)
        self.show_context()
        self.bank.rows.align()

    def show_context(self) -> None:
        if self.has_context and self.part is not None:
            context = self.context_of([self.part.client])
            self.module.__dict__["client_context"] = {name: value[0] for name, value in context.items()}

    def turn(self, part: ClientBatch) -> AbstractContextManager[Any]:
        """The same, and a context for the client's hooks and its step, which catches what they log."""
        self.enter(part)
        logs = self.logs.capture(part.batch, clients=(part.client,), is_padding=not part.weight)
        counted = logs if part.weight else without_metrics(self.module, logs)
        return self.schedulers.turn(part.client, self._for_minibatch(part, counted))

    def _for_minibatch(self, part: ClientBatch, context: AbstractContextManager[Any]) -> AbstractContextManager[Any]:
        """A batch size of 1 stays BatchNorm's error, since its statistics would never be estimated."""
        is_single = self._norms and part.batch is not None and batch_size_of(part.batch) == 1
        if is_single and (self.federation.sampler.work.batch_size > 1 or self.federation.sources is not None):
            self._with_single.add(part.client)
        return with_running_statistics(self._norms, context) if part.client in self._with_single else context

    def lean(self, step: Callable[..., Any]) -> Callable[..., Any]:
        """The ``training_step`` without the precision's context, if that does nothing."""
        return self.module.training_step if self.context_is_empty else step

    def of_algorithm(self, step: Callable[..., Any]) -> Callable[..., Any]:
        """The ``training_step`` with the algorithm's changes to the loss."""
        return partial(self._run_by_algorithm, step) if self._changes_step else step

    def _run_by_algorithm(self, step: Callable[..., Any], batch: Any, *args: Any, **kwargs: Any) -> Any:
        context = self.module.__dict__.get("client_context") or {}
        has_skipped: bool | None = None

        def run() -> Any:
            nonlocal has_skipped
            has_skipped = (output := step(batch, *args, **kwargs)) is None
            return output

        with nullcontext() if self.context_is_empty else self.precision.train_step_context():
            try:
                output = self.federation.algorithm.run_training_step(run, batch, context)
            except MissingForward:
                if has_skipped or (has_skipped is None and run() is None):
                    return None
                raise
        self.follow_changes()
        return output

    def seed_of(self, part: ClientBatch) -> int:
        """From which a client's random numbers in this local step are drawn."""
        assert self.joint is not None
        key = (self._seed, self.joint.round, part.client, part.index, self._replica)
        return derive_seed(Stream.LOCAL_STEP, *key)

    def training_step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """The user's ``training_step`` on the bound client's minibatch.

        Raises:
            RuntimeError: if it is nobody's turn.
        """
        if self.part is None:
            raise RuntimeError(
                f"{type(self.module).__name__}.optimizer_step has run the closure itself, but the strategy must run "
                "it once per client. Call optimizer.step(closure=closure) for every batch."
            )
        if self.gradient_step is not None:
            self.gradient_step.note_trainable()
        step = self._step_of(self.part, step)
        if self.passes.rule is None:
            return step(self.part.batch, *args, **kwargs)
        from lightning_fed.sharpness.batch_graph import repeatable

        batch = repeatable(self.part.batch)
        return self.passes.record(partial(step, batch, *args, **kwargs), batch)

    def _aligned_step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self.bank.rows.align()  # an algorithm or DP-SGD may have read the row
        if self.part is None:
            output = step(*args, **kwargs)
        else:
            run, is_first = partial(step, *args, **kwargs), not self.federation.position.previous_step
            if self.module.automatic_optimization and args[0] is self.part.batch and not self.passes.is_second:
                run = partial(skipping_remainder, self.federation, self.part, run)
            self._rates_before = self._rates_before if self.passes.is_second else common_rates(self.bank)
            output = self.flags.run_alone(self.part.client, run, self.passes.is_second, is_first)
            self._note_rate_change("after the forward pass")
        if not self.passes.is_repeating():
            self.passes.manual = None  # the step is over, so rows may grow
        self.follow_changes()
        if self.module.automatic_optimization and not any(each.requires_grad for each in self.bank.parameters):
            from lightning_fed.federation.steps.frozen_steps import allow_backward

            allow_backward(output, self.hooks_in_use)
        if self.hooks_in_use or self.sees_ends:
            self.flags.after_forward()
        return output

    def _step_of(self, part: ClientBatch, step: Callable[..., Any]) -> Callable[..., Any]:
        return self.of_algorithm(partial(self._aligned_step, step))

    def prepare_backward(self, loss: Tensor) -> dict[str, Any]:
        """Returns the options of the loss's backward pass."""
        if self.passes.rule is None or self.part is None:
            return {}
        from lightning_fed.sharpness.batch_graph import first_pass_options

        return first_pass_options(self.module, self.part.batch)

    def context_of(self, clients: Sequence[int]) -> dict[str, Tensor]:
        """What the algorithm tells clients' modules, ``[M, ...]`` each."""
        return self.federation.algorithm.context(clients, self._slots(clients)) if self.has_context else {}

    # ----------------------------------------------------------------------------------------------------- gradients

    def backward(self, backward: Callable[[], Any]) -> Any:
        """Backpropagate the bound client's loss."""
        assert self.bank.bound is not None
        return self.passes.run(partial(self.passes.or_skip, backward), [self.bank.bound])

    def before_optimizer_step(self, optimizer: Optimizer) -> None:
        """Let rules and the algorithm correct the gradients that the optimizer is going to use."""
        if self.passes.has_replicas and self.part is not None and self.module.automatic_optimization:
            key = self._seed, self.federation.round, self.part.client, self.part.index
            seed_generators(derive_seed(Stream.UPDATE, *key), self.device)  # so that replicas add the same noise
        if self.hooks_in_use and self.module.automatic_optimization:
            self._note_rate_change("before the update")
        if self.stepped is not None or self.hooks_in_use or self.federation.single_step_required_by:
            self._record_rates(optimizer)  # user code may have changed them
            self._compare_rates(optimizer, "before hooks")
        if self.stepped is not None:
            self.stepped.append(optimizer)
            self.follow_changes()
        has_missed_backward = self.passes.rule is not None and not self.passes.was_called
        if has_missed_backward and any(parameter.grad is not None for parameter in parameters_of(optimizer)):
            raise ValueError(
                f"{type(self.module).__name__} has stepped an optimizer without self.manual_backward(loss), which "
                f"{type(self.passes.rule).__name__} needs to capture the gradient. Call it instead of loss.backward()."
            )
        if self._corrections and self.part is not None:  # gradients that have met are nobody's own
            assert self.bank.bound is not None
            self.correct_gradients(optimizer, [self.bank.bound], self.part)
            self.bank.rows.align()

    @torch.no_grad()
    def correct_gradients(self, optimizer: Optimizer, clients: Sequence[int], part: ClientBatch) -> None:
        """The same for one client or a vectorized group; ``part`` is the minibatch of one of them."""
        if not self._corrections:
            return
        from lightning_fed.federation.steps.gradient_rows import GradientRows

        rows = GradientRows(self.bank, optimizer, len(clients), self._pending_loss_scale(optimizer))
        step = part.index // self.module.trainer.accumulate_grad_batches
        phase = self.federation.algorithm.phases[self.joint.phase if self.joint is not None else 0]
        count = len(self.module.trainer.optimizers)
        local = Local(
            *(clients, self._slots(clients), step, phase, lambda: self.bank.rates.to(rows.g.device), rows.has_gradient),
            part=rows.is_held if count > 1 else None,
            ends_step=self.stepped is None or len(self.stepped) >= count,
        )
        for correct in self._corrections:
            correct(rows.g, rows.y, local)
        rows.write_back()

    def _pending_loss_scale(self, optimizer: Optimizer) -> Tensor | None:
        """The loss scale, if gradients still carry it: fused optimizers and gradient exchange unscale later."""
        scaler = self.bank.training.scaler
        unscales_later = self.gradient_step is not None or getattr(optimizer, "_step_supports_amp_scaling", False)
        return scaler._scale if scaler is not None and unscales_later else None

    @property
    def changes_gradients(self) -> bool:
        """Whether rules, the algorithm, callbacks or clipping change gradients before the optimizer's step."""
        return bool(self._corrections or self._entrywise or self.module.trainer.gradient_clip_val)

    def call_entrywise(self, optimizer: Optimizer) -> None:
        """Let callbacks change the gradients where Lightning does not call them."""
        for callback in self._entrywise:
            callback.on_before_optimizer_step(self.module.trainer, self.module, optimizer)

    def _slots(self, clients: Sequence[int]) -> slice | list[int]:
        """Where clients are among the rows; a slice, if they are neighbours there, gives views."""
        slots = [self.bank.slot(client) for client in clients]
        stop = slots[0] + len(slots)
        return slice(slots[0], stop) if slots == list(range(slots[0], stop)) else slots

    def gradient_of(self, part: ClientBatch, step: Callable[..., Any]) -> list[Tensor | None]:
        """The gradient of one client's minibatch at its present row, of which nothing else remains."""
        self.enter(part)
        accumulated = [parameter.grad for parameter in self.bank.parameters]
        self.bank.training.clear_gradients()
        try:
            with self._for_minibatch(part, isolated(self.module, attributes=False)):
                self.passes.evaluate(partial(step, part.batch, *self.step_arguments))
            return [parameter.grad for parameter in self.bank.parameters]
        finally:
            for parameter, earlier in zip(self.bank.parameters, accumulated):
                parameter.grad = earlier
            self.part = None

    # ----------------------------------------------------------------------------------------------- optimizer steps

    @contextmanager
    def by_lightning(self) -> Iterator[None]:
        """Inside, Lightning steps an optimizer, and calls :meth:`before_optimizer_step`."""
        before, self.is_in_lightning = self.is_in_lightning, True
        try:
            yield
        finally:
            self.is_in_lightning = before
        if self.passes.manual is not None:
            self.passes.manual.record_step()

    def after_closure(self, hooks: Callable[..., None], module: LightningModule, optimizer: Optimizer) -> None:
        """Run the ``on_before_optimizer_step`` hooks, which may set the rates of this step."""
        self.bank.training.entries.as_user(hooks, module, optimizer)
        self._record_rates(optimizer)
        self._compare_rates(optimizer, "after hooks")
        self.applied_rates = self.rates() if self.part is not None else None

    def rates(self) -> tuple[float, ...]:
        return tuple(rate for _, rate in rates_of(self.bank))

    def direct_step(self, optimizer: Optimizer, *, may_flatten: bool = True) -> Callable[..., Any]:
        """The fastest function that steps with a ``closure`` if no hook needs Lightning; valid for one joint step."""
        step = direct_step(optimizer)
        if is_plain_sgd(optimizer):  # which writes nothing but weights
            return step
        if isinstance(step, partial) and may_flatten:  # it has no hooks
            if optimizer is not self._tried or (self.flat and not self.flat.is_current()):
                from lightning_fed.federation.steps.flat_step import flat_step

                self._tried, self.flat = optimizer, flat_step(optimizer, self.bank.rows)
            step = self.flat or step

        def watched(closure: Callable[[], Any]) -> Any:
            with self.bank.training.entries.watch(optimizer):
                return step(closure=partial(self.bank.training.entries.as_user, closure))

        return watched
