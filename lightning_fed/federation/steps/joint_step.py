"""The joint step: one minibatch of every client of a rank, which is one batch to Lightning."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_fed._lightning import (
    Closure,
    ClosureResult,
    LightningModule,
    PassThroughProfiler,
    WarningCache,
)
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.joint_batch import ClientBatch, JointBatch
from lightning_fed.federation.plan.randomness import Stream, derive_seed, seed_generators
from lightning_fed.federation.rounds.ends import finish_joint_step
from lightning_fed.federation.steps.direct_calls import Outcome, backpropagate, loss_and_extra
from lightning_fed.federation.steps.hooks_in_use import OF_MODULE
from lightning_fed.federation.steps.last_batches import LastBatches
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.federation.steps.module_hooks import ModuleHooks
from lightning_fed.federation.steps.phase_settings import PhaseSettings
from lightning_fed.federation.steps.vectorizable import VectorizationHint

if TYPE_CHECKING:
    from lightning_fed.federation.steps.manual_optimization import ManualSteps

Run = Callable[..., Any]
COUNTERS = "ready", "completed"  # of optimizer steps; the latter is `global_step`
missing_losses = WarningCache()  # warns once


class JointStep:
    """Runs the joint steps of a fit.

    Attributes:
        local: runs one client's minibatch.
        runs_clients: whether the clients' steps of automatic optimization are running.
    """

    def __init__(self, federation: Federation, module: LightningModule) -> None:
        self.federation, self.module, self.bank = federation, module, federation.bank
        self._trainer = module.trainer
        self.local = federation.class_for(LocalStep)(federation, module)
        self.phases = PhaseSettings(federation, module, self.local.schedulers)
        self._result = ClosureResult(closure_loss=None)
        self._profiler = module.trainer.profiler  # type: ignore[attr-defined]  # Lightning sets, but never declares it
        self._last_batches = LastBatches(self.local)
        self.idle_ranks = None
        if federation.ranks.site.world_size == federation.ranks.world_size > 1:
            from lightning_fed.federation.steps.idle_ranks import IdleRanks

            self.idle_ranks = IdleRanks(self.local)
        self.runs_clients = False
        self._outcome: Outcome | None = None
        self.hooks = ModuleHooks(self.local)
        self.hooks.schedulers.ends_early = self._last_batches.is_early
        self._hint = VectorizationHint(self.local)
        self._callbacks: list[Any] | None = None
        self.follow_callbacks()

    def install(self, begin: Callable[[int], JointBatch], patches: Patches) -> None:
        self.hooks.install(begin, patches)
        if self.federation.num_clients > 1:
            self._last_batches.install(patches)
        loop = self._trainer.fit_loop.epoch_loop
        if self.idle_ranks is not None:
            self.idle_ranks.install(patches, self.hooks.callbacks)
        patches.wrap(loop.automatic_optimization, "_training_step", self._may_skip)

    def _may_skip(self, step: Callable[[Any], ClosureResult], kwargs: Any) -> ClosureResult:
        """Lightning forbids returning None on several ranks, which only those of one client would wait for."""
        try:
            return step(kwargs)
        except RuntimeError as error:
            if self.local.passes.has_replicas or not str(error).startswith("Skipping the `training_step`"):
                raise
        return ClosureResult(closure_loss=None)

    def follow_callbacks(self) -> None:
        """Choose how steps run for the Trainer's present callbacks and assigned hooks, which a hook may change."""
        callbacks: list[Any] = self._trainer.callbacks  # type: ignore[attr-defined]
        present = [(each, vars(each).keys() & OF_MODULE) for each in (self.module, *callbacks)]
        if self._callbacks == present:
            return
        self._callbacks, self.hooks.callbacks.present = present, {*map(id, callbacks)}
        self.local.find_hooks(callbacks)
        is_profiled = type(self._profiler) is not PassThroughProfiler
        self._is_plain = not self.local.hooks_in_use and self.bank.training.scaler is None and not is_profiled

    @property
    def is_going_on(self) -> bool:
        """Whether some clients may have made a step that others have not."""
        return self.local.joint is not None

    def rows_changed(self) -> None:
        """Drop what depends on the layout of the rows."""
        self.local.rows_changed()

    def run_automatic(
        self,
        optimizer: Optimizer,
        closure: Callable[[], Any],
        step: Callable[..., Any],
        lightning: Callable[[Callable[[], Any]], None],
    ) -> None:
        """Automatic optimization: one local step of every client in the joint batch.

        Args:
            optimizer: the only one.
            closure: Lightning's, whose result is going to be read.
            step: the strategy's plain ``training_step``.
            lightning: steps the optimizer with a closure, the way Lightning does.
        """
        joint, gradient_step = self.local.joint, self.local.gradient_step
        assert joint is not None
        lightning = self.hooks.of_client(lightning)
        self.runs_clients = True
        try:
            with self.federation.state.on_compute_device(), self.phases.applied(joint.phase):
                outcomes = self._take_step(joint, optimizer, closure, step, lightning)
                self._last_batches.end_turns(joint)
        finally:
            self.runs_clients = False
        if joint.parts or outcomes:
            self._result = mean_result(outcomes)
        result = self._result  # of this rank's last step, if its clients are done: callbacks ask for a loss
        if gradient_step is not None:
            gradient_step.row.end()
        if gradient_step is not None and joint.is_last_of_round:
            self.local.part, has_hooks = None, bool(self.local.hooks_in_use)
            with self.local.logs.capture(joint.parts[0].batch) if has_hooks and joint.parts else nullcontext():
                gradient_step.step(result.loss, lightning, self.local.shows_gradients, has_hooks)
        self._finish(joint)
        if isinstance(closure, Closure):
            closure._result = result

    def check_nested_step(self) -> None:
        """Check that the module may step its optimizer itself during automatic optimization.

        Raises:
            ValueError: if the strategy needs the backward pass or the number of steps.
        """
        if not self.local.passes.is_plain or self.federation.single_step_required_by is not None:
            raise ValueError(
                f"{type(self.module).__name__} calls optimizer.step() itself during automatic optimization, which "
                f"bypasses the gradient handling of {type(self._trainer.strategy).__name__}. Return the loss from "
                "training_step instead, or use plain FedAvg or gossip with one rank per client."
            )

    def _take_step(self, joint: JointBatch, optimizer: Optimizer, *calls: Run) -> list[Outcome]:
        """Clients that have taken it ahead of the Trainer only replay their logs."""
        outcomes: list[Outcome] = []
        if taken := self.federation.position.steps_taken.pop(joint.index, None):
            for client, (loss, logged) in sorted(taken.items()):
                self.local.logs.replay(client, logged)
                outcomes.append((loss, {}))
            joint.separate()
            joint.parts = [part for part in joint.parts if part.client not in taken]
        return outcomes + self._run_clients(joint, optimizer, *calls)

    def _run_clients(
        self, joint: JointBatch, optimizer: Optimizer, closure: Run, step: Run, lightning: Run
    ) -> list[Outcome]:
        self.bank.timed_group_size = None
        self._hint.count_step(len(joint.parts))
        return self._run_one_by_one(joint, joint.parts, optimizer, closure, step, lightning)

    def _run_one_by_one(
        self,
        joint: JointBatch,
        parts: Sequence[ClientBatch],
        optimizer: Optimizer,
        closure: Callable[[], Any],
        step: Callable[..., Any],
        lightning: Callable[[Callable[[], Any]], None],
    ) -> list[Outcome]:
        outcomes: list[Outcome] = []
        if parts:
            joint.unstack()
            if any(part.batch is None for part in parts):
                missing_losses.warn("collate_fn has returned None, so the client skips this minibatch.")
                parts = [part for part in parts if part.batch is not None]
        local, gradient_step = self.local, self.local.gradient_step
        take_step: Callable[..., Any] = local.direct_step(optimizer) if self._is_plain else lightning
        step, has_hooks = local.lean(step), local.sees_ends or local.hooks_in_use
        for part in parts:
            with local.turn(part):
                self.hooks.start(part)
                steps, self._outcome = part.steps_optimizer and gradient_step is None, None
                if self._is_plain:
                    plain = partial(self._plain_closure, step, optimizer if steps else None)
                    take_step(closure=plain) if steps else plain()
                elif isinstance(closure, Closure):
                    if not self.bank.training.keep_gradients and self.federation.num_clients > 1:
                        self.bank.training.clear_gradients()  # also if the client has its rank to itself
                    closure._result = None
                    take_step(closure) if steps else closure()
                    result: ClosureResult | None = closure._result
                    self._outcome = None if result is None else (result.loss, result.extra)
                else:
                    take_step(closure) if steps else closure()
                    self._outcome = None, {}
                outcomes.append(self._take_outcome(optimizer))
                if part.steps_optimizer and gradient_step is not None:
                    local.before_optimizer_step(optimizer)
                    gradient_step.gather([part.client])
                    gradient_step.keep_rates(part.client)
                elif part.steps_optimizer and self.bank.training.keep_gradients:
                    self.bank.training.show_spent()
                if has_hooks:
                    self.bank.rows.align()  # the flat step works on the row
                    loss, extra = outcomes[-1]
                    self.hooks.end({} if loss is None else {"loss": loss, **extra}, part)
                else:
                    self.hooks.note_shared()
            if gradient_step is not None:
                gradient_step.row.end_turn()
        return outcomes

    def _take_outcome(self, optimizer: Optimizer) -> Outcome:
        if self._outcome is None:
            raise ValueError(
                f"{type(optimizer).__name__}.step has not called its closure, which computes the loss and its "
                "gradient, so nothing was trained: call it in `step(closure)`, or step in manual optimization."
            )
        return self._outcome

    def _plain_closure(self, step: Callable[..., Any], optimizer: Optimizer | None) -> Tensor | None:
        """What Lightning's closure and precision plugin do, without the hooks that nobody overrides."""
        trainer, local = self._trainer, self.local
        with nullcontext() if torch.is_grad_enabled() else torch.enable_grad():
            output = local.training_step(step, *local.step_arguments)
            loss, extra = loss_and_extra(output, trainer.accumulate_grad_batches)
            self._outcome = None if loss is None else loss.detach().clone(), extra  # a CUDA graph reuses its outputs
            if local.passes.part.index % trainer.accumulate_grad_batches == 0:  # also what the step has backpropagated
                self.bank.training.clear_gradients()
            if loss is not None and local.passes.is_plain:
                local.passes.or_skip(partial(backpropagate, loss))
            elif loss is not None:
                local.backward(partial(backpropagate, loss, **local.prepare_backward(loss)))
            elif local.passes.has_replicas:
                local.backward(lambda: None)
        if optimizer is not None:
            local.before_optimizer_step(optimizer)
            local.call_entrywise(optimizer)
            if trainer.gradient_clip_val:
                algorithm = trainer.gradient_clip_algorithm or "norm"
                self.module.clip_gradients(optimizer, trainer.gradient_clip_val, algorithm)
        if loss is None:
            effect = "the client skips this step"
            if self.federation.algorithm.gathers_gradients:
                effect = "the client's gradient counts as zero. The optimizer still steps, even if all return None"
            missing_losses.warn(f"{type(self.module).__name__}.training_step has returned None, so {effect}.")
        return self._outcome[0]

    @cached_property
    def manual(self) -> ManualSteps:
        from lightning_fed.federation.steps.deferred_steps import DeferredSteps
        from lightning_fed.federation.steps.manual_optimization import ManualSteps

        return (DeferredSteps if self.federation.algorithm.gathers_gradients else ManualSteps)(self.local)

    def run_manual(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Manual optimization: the user's ``training_step`` does everything, once for each client."""
        counters = [(owner, name) for owner, names in self._manual_counters() for name in names]
        starts = [owner[name] for owner, name in counters]
        output, joint, state = None, self.local.joint, self.federation.state
        assert joint is not None
        joint.unstack()
        counts: dict[bool, list[int]] = {}  # the first client's, of those that end early and of the others
        for part in joint.parts:
            for (owner, name), start in zip(counters, starts):  # every client sees the same global_step
                owner[name] = start
            with state.on_compute_device(), self.local.turn(part), self.manual.intercepted():
                self.hooks.start(part)
                with self.phases.applied(joint.phase):
                    output = self.manual.training_step(step, *args, **kwargs)
                self.hooks.end(output, part)
            is_early = part.client in self._last_batches.early
            counts.setdefault(is_early, [owner[name] - start for (owner, name), start in zip(counters, starts)])
        increments = self.manual.idle.follow(joint, counts[min(counts)] if counts else None)
        # global_step advances as if for one client, also on a rank whose clients have no work left in this round.
        for (owner, name), start, steps in zip(counters, starts, increments):
            owner[name] = start + steps
        self.local.part = None
        if joint.is_last_of_round:
            self.manual.end_round()
        self._finish(joint)
        return output

    def _manual_counters(self) -> list[tuple[dict[str, Any], Sequence[str]]]:
        """A module that steps past Lightning may advance any of these itself."""
        progress = self._trainer.fit_loop.epoch_loop.manual_optimization.optim_step_progress
        return [(vars(progress.total), COUNTERS), (vars(progress.current), COUNTERS)]

    def _finish(self, joint: JointBatch) -> None:
        self.hooks.end_after_exchange()
        self.local.part = None
        self._last_batches.end_step(joint)
        self.hooks.end_step()
        if self.idle_ranks is not None:
            self.idle_ranks.follow(joint, self._manual_counters(), self.hooks.schedulers.is_pending)
        for watched in self.hooks.callbacks.watched.values():
            watched.decide()
        self.federation.consensus.invalidate()
        # What callbacks and hooks draw must not depend on which client this rank has trained last.
        ambient = derive_seed(Stream.ROUND, self.federation.seed, joint.round, joint.index)
        seed_generators(ambient, self.local.device)
        finish_joint_step(self.federation, joint, self._is_last_round(joint))
        self.local.joint = None

    def end_batch(self) -> None:
        """Lightning has stepped the schedulers, and callbacks follow."""
        self.hooks.schedulers.end_batch()
        if self.idle_ranks is not None:
            self.idle_ranks.after_schedulers()
        if self.federation.num_clients > 1:
            self.local.logs.warn_of_reads()
        with self.hooks.named("training_step"):  # callbacks may log the same names in this hook
            logged = self.local.logs.publish_step()
        if self.idle_ranks is not None:
            self.idle_ranks.share_logs(logged)
        self.local.flags.end_step()

    def _is_last_round(self, joint: JointBatch) -> bool:
        """Whether no round can follow this one in the fit, as far as ``max_epochs`` tells."""
        trainer, federation = self.module.trainer, self.federation
        if trainer.max_epochs is None or not 0 <= trainer.max_epochs <= trainer.current_epoch + 1:
            return False
        return joint.round + 1 >= federation.epoch_start + federation.sampler.rounds_per_epoch


def mean_result(outcomes: list[Outcome]) -> ClosureResult:
    """What Lightning reports as the outcome of a joint step: the last client's, with the mean loss of all."""
    result = ClosureResult(closure_loss=None)
    losses = [loss for loss, _ in outcomes if loss is not None]
    if losses:
        result.loss, result.extra = torch.cat([loss.reshape(-1) for loss in losses]).mean(), outcomes[-1][1]
    return result
