"""One client's minibatch: the user's ``training_step``, the gradient, and the rules that change it.

Shapes: M = clients that take a local step together, P = numbers in a row.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torchmetrics import Metric

from lightning_fed._lightning import ClosureResult, LightningModule, is_param_in_hook_signature
from lightning_fed.federation.algorithm import Algorithm, Local
from lightning_fed.federation.clients.logs import ClientLogs
from lightning_fed.federation.clients.sharding import Sharding
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.joint_batch import ClientBatch, JointBatch
from lightning_fed.federation.plan.randomness import Stream, derive_seed, seed_generators
from lightning_fed.federation.steps.dense_gradients import make_dense
from lightning_fed.federation.steps.direct_calls import backpropagate
from lightning_fed.federation.steps.direct_steps import DirectSteps
from lightning_fed.federation.steps.gradient_rows import GradientRows
from lightning_fed.federation.steps.gradient_step import GradientStep
from lightning_fed.federation.steps.hooks_in_use import (
    entrywise_callbacks,
    hooks_of_a_step,
    precision_context_is_empty,
)
from lightning_fed.federation.steps.manual_optimization import ManualReplay, Reached, StepsTaken, has_gradients
from lightning_fed.federation.steps.replicas import average_over_replicas, weigh_loss
from lightning_fed.federation.steps.rules import LocalGradient, LocalRule
from lightning_fed.federation.steps.scheduler_steps import SchedulerSteps
from lightning_fed.second_pass import frozen, logging_by
from lightning_fed.sharpness.replay import Recording, Replay, backward_with_hooks

# A client's loss, or those of a wave, and what else the training_step has returned.
Outcome = tuple[Tensor | None, dict[str, Any]]


class LocalStep:
    """Runs one client's minibatches.

    Args:
        federation: whose clients.
        module: the user's module, in a Trainer.

    Attributes:
        joint: the joint step that is going on, and ``batch_idx`` its number in the epoch.
        backpropagates_plainly: nothing follows a backward pass before the optimizer's step.
        step_arguments: what the user's ``training_step`` gets beside the minibatch.
        part: the client's minibatch whose turn it is.
        has_context: the algorithm tells clients' modules something, as ``self.client_context``.
        hooks_in_use: who wants to see the inside of a local step.
        gradient_step: what gathers gradients, for algorithms in which they meet.
        steps_taken: by this minibatch, in manual optimization; else None.
    """

    def __init__(self, federation: Federation, module: LightningModule) -> None:
        self.federation = federation
        self.module = module
        self.bank = federation.bank
        self.precision = module.trainer.precision_plugin
        ranks, layout = federation.ranks, federation.layout
        per_client, is_alone = federation.policy.log_clients, ranks.world_size == 1
        self.logs = ClientLogs(module, on_step=True, on_epoch=False, per_client=per_client, is_alone=is_alone)
        self.schedulers = SchedulerSteps(module)
        self._has_begun = False  # a resumed fit may begin within a round
        self.joint: JointBatch | None = None
        self.batch_idx = 0
        self.step_arguments: tuple[int, ...] = ()
        self.part: ClientBatch | None = None
        self.device = ranks.device
        self._seed, self._replica = federation.seed, layout.replica_of_rank(ranks.global_rank)
        self._privacy = federation.local_privacy
        if self._privacy is not None:
            self._seed = self._privacy.seed
            self.logs.mute()
        self._arguments: tuple[tuple[Any, ...], dict[str, Any]] = ((), {})
        self._step: Callable[..., Any] | None = None
        self._metrics = [metric for metric in module.modules() if isinstance(metric, Metric)]
        self.context_is_empty = precision_context_is_empty(self.precision)
        self.takes_batch_idx = is_param_in_hook_signature(module.training_step, "batch_idx", min_args=2)
        self.gradient_step = GradientStep(federation) if federation.algorithm.gathers_gradients else None
        self.hooks_in_use = hooks_of_a_step(module, self.precision)
        self._entrywise = entrywise_callbacks(module)
        self.has_context = type(federation.algorithm).context is not Algorithm.context
        self._changes_step = federation.algorithm.changes_loss
        self._second_pass: LocalRule | None = None
        self._replay: Replay | None = None
        self._recording: Recording | None = None
        self._manual_replay: ManualReplay | None = None
        self.steps_taken: StepsTaken | None = None
        self._is_lightnings = False  # the step that is being taken
        self._sees_gradients = module.automatic_optimization  # else once `manual_backward` is called
        self._backward_passes = 0  # of this minibatch, and the one that is asked for again
        self._wanted_pass: int | None = None
        self._corrections: list[Callable[[Tensor, Tensor, Local], None]] = []
        self.backpropagates_plainly = True
        self.direct_steps = DirectSteps(self.bank)

    @property
    def takes_second_pass(self) -> bool:
        """Whether a rule evaluates each minibatch again."""
        return self._second_pass is not None

    def begin(self, joint: JointBatch, batch_idx: int) -> None:
        """Lightning has come to the next batch."""
        self.joint, self.batch_idx = joint, batch_idx
        self.step_arguments = (batch_idx,) if self.takes_batch_idx else ()
        if joint.index == 0 or not self._has_begun:
            self.schedulers.begin_round()
            self._has_begun = True
        self.schedulers.begin_step(self.federation, joint)
        self.settle()
        self.bank.sync()  # a client that stays bound must round like one that is bound again
        # All steps of the rounds 0, 1, 2, 4, 8, ..., and the first one of every round.
        self.bank.own.begin_step(looks=joint.index == 0 or joint.round & (joint.round - 1) == 0)
        if self.federation.shard_checks is not None:
            self.federation.shard_checks.compares = self.bank.own.looks
        rules, algorithm = self.federation.rules, self.federation.algorithm  # callbacks may have added some
        self._second_pass = next((rule for rule in rules if rule.takes_second_pass), None)
        self._corrections = [rule.correct for rule in rules if rule.corrects]
        self._corrections += [algorithm.correct] if algorithm.corrects else []
        who_follows = (self.federation.ranks.replicas, self._second_pass, self.gradient_step)
        self.backpropagates_plainly = all(each is None for each in who_follows)

    def settle(self) -> None:
        """Rates that were changed by hand, or by schedulers, are everybody's; each client's code goes on from there."""
        self.bank.training.entries.begin_step()
        self.schedulers.settle()
        self._record_rates()

    def _record_rates(self, only: Optimizer | None = None) -> None:
        if self.joint is not None:
            step = self.joint.index // self.federation.sampler.work.accumulate
            self.federation.applied_rates.record(step, self.bank.training.optimizers, only)

    # ------------------------------------------------------------------------------------------------------ its turn

    def enter(self, part: ClientBatch) -> None:
        """It is this client's turn: the module, the optimizers and the generators become its own."""
        self.bank.own.begin_turn(part.client)
        if part.client != self.bank.bound:
            self.bank.training.entries.begin_turn()
            self.bank.bind_client(part.client)
        self.part = part
        seed_generators(self.seed_of(part), self.device)
        if self.has_context:
            context = self.context_of([part.client])
            self.module.__dict__["client_context"] = {name: value[0] for name, value in context.items()}

    def turn(self, part: ClientBatch) -> AbstractContextManager[Any]:
        """The same, and a context for the client's hooks and its step, which catches what they log."""
        self.enter(part)
        return self.schedulers.turn(part.client, self.logs.capture(part.batch, clients=(part.client,)))

    def lean(self, step: Callable[..., Any]) -> Callable[..., Any]:
        """The ``training_step`` without the precision's context, if that does nothing."""
        return self.module.training_step if self.context_is_empty else step

    def of_algorithm(self, step: Callable[..., Any]) -> Callable[..., Any]:
        """The ``training_step`` with the algorithm's changes to the loss."""
        return partial(self._run_by_algorithm, step) if self._changes_step else step

    def _run_by_algorithm(self, step: Callable[..., Any], batch: Any, *args: Any, **kwargs: Any) -> Any:
        context = self.module.__dict__.get("client_context") or {}
        with nullcontext() if self.context_is_empty else self.precision.train_step_context():
            return self.federation.algorithm.run_training_step(partial(step, batch, *args, **kwargs), batch, context)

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
        step = self.of_algorithm(step)
        if self._privacy is not None:
            step = partial(self._privacy.training_step, self.part, step)
        if self.federation.sharding is not None:
            step = partial(self._sharded_step, self.federation.sharding, step)
        self._step, self._arguments, self._backward_passes = step, (args, kwargs), 0
        if self._second_pass is None:
            return step(self.part.batch, *args, **kwargs)
        is_manual = not self.module.automatic_optimization
        self._replay = self._replay or Replay(self.module, self.bank.parameters)
        self._recording = self._replay.record(self.part.batch, with_random=is_manual or bool(self.hooks_in_use))
        self._manual_replay = ManualReplay(self._replay, self._recording) if is_manual else None
        try:
            return step(self.part.batch, *args, **kwargs)
        finally:
            self._manual_replay = None

    def _sharded_step(self, sharding: Sharding, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        output = sharding.run(partial(step, *args, **kwargs))
        if self.module.automatic_optimization and self.part is not None:
            weigh_loss(output, self.part.weight, sharding)
        return output

    def context_of(self, clients: Sequence[int]) -> dict[str, Tensor]:
        """What the algorithm tells clients' modules, ``[M, ...]`` each."""
        return self.federation.algorithm.context(clients, self._slots(clients)) if self.has_context else {}

    # ----------------------------------------------------------------------------------------------------- gradients

    def backward(self, backward: Callable[[], Any]) -> Any:
        """Backpropagate; then average inside the client, and let a rule replace the minibatch's gradient."""
        client = self.bank.bound
        assert client is not None
        self._backward_passes += 1
        self._sees_gradients = True
        if self._wanted_pass is not None:
            return self._backpropagate_again(backward)
        recompute = self._recompute if self.module.automatic_optimization else self._recompute_manual
        return self.apply_second_pass(backward, [client], self.bank.rows.bound, recompute)

    def apply_second_pass(
        self, backward: Callable[[], Any], clients: Sequence[int], row: Tensor, recompute: Callable[[], None]
    ) -> Any:
        """Backpropagate, and let the rule that takes a second pass replace the gradient; of one client, or of a wave.

        Args:
            backward: backpropagates the loss.
            clients: whose loss it is.
            row: theirs, ``[P]`` or ``[M, P]``.
            recompute: see :class:`~lightning_fed.federation.steps.rules.LocalGradient`.
        """
        rule = self._second_pass
        if rule is None:
            loss = backward()
            if not self.backpropagates_plainly:
                self._finish_backward()
            return loss

        def recompute_at_row() -> None:
            self.bank.sync()
            recompute()

        parameters = self.bank.parameters
        accumulated = [parameter.grad for parameter in parameters]
        self.bank.training.clear_gradients()
        loss = backward()
        self._finish_backward()
        if self._replay is not None and row.dim() == 1:
            self._replay.settle()
            self.bank.rows.take_over()
        # The rule restores the weights exactly, so graphs that a manual step still holds remain valid.
        with torch.autograd._unsafe_preserve_version_counter(tuple(parameters) if self._manual_replay else ()):
            rule.after_backward(LocalGradient(clients, row, parameters, recompute_at_row))
        self.bank.sync()
        for parameter, earlier in zip(parameters, accumulated):
            if earlier is not None:
                parameter.grad = earlier if parameter.grad is None else parameter.grad + earlier
        return loss

    def before_optimizer_step(self, optimizer: Optimizer) -> None:
        """Let rules and the algorithm correct the gradients that the optimizer is going to use."""
        if self.steps_taken is not None or self.hooks_in_use:  # user code may have changed the rates
            self._record_rates(optimizer)
        if self.steps_taken is not None:
            self.steps_taken.add(optimizer)
        if self._second_pass is not None and not self._sees_gradients and has_gradients(optimizer):
            raise ValueError(
                f"{type(self.module).__name__} has stepped an optimizer without self.manual_backward(loss), which "
                f"{type(self._second_pass).__name__} needs to capture the gradient. Call it instead of "
                "loss.backward()."
            )
        if self._corrections and self.part is not None:  # gradients that have met are nobody's own
            assert self.bank.bound is not None
            self.correct_gradients(optimizer, [self.bank.bound], self.part)

    @torch.no_grad()
    def correct_gradients(self, optimizer: Optimizer, clients: Sequence[int], part: ClientBatch) -> None:
        """The same for one client, or for a wave.

        Args:
            optimizer: the gradients of its parameters are corrected.
            clients: whose they are.
            part: the minibatch of one of them.
        """
        if not self._corrections:
            return
        rows = GradientRows(self.bank, optimizer, len(clients), self._pending_loss_scale(optimizer))
        step = part.index // self.module.trainer.accumulate_grad_batches
        phase = self.federation.algorithm.phases[self.joint.phase if self.joint is not None else 0]
        local = Local(
            clients, self._slots(clients), step, phase, lambda: self.bank.rates.to(rows.g.device), rows.has_gradient
        )
        for correct in self._corrections:
            correct(rows.g, rows.y, local)
        rows.write_back()

    def _pending_loss_scale(self, optimizer: Optimizer) -> Tensor | None:
        """The loss scale, if gradients still carry it: fused optimizers and gradient exchange unscale later."""
        scaler = self.bank.training.scaler
        unscales_later = self.gradient_step is not None or getattr(optimizer, "_step_supports_amp_scaling", False)
        return scaler._scale if scaler is not None and unscales_later else None

    @contextmanager
    def by_lightning(self) -> Iterator[None]:
        """Inside, Lightning steps an optimizer, and calls :meth:`before_optimizer_step`."""
        self._is_lightnings = True
        try:
            yield
        finally:
            self._is_lightnings = False
        self._record_step()

    def _record_step(self) -> None:
        if self._manual_replay is not None:
            self._manual_replay.record_step()

    def follow_step(
        self, optimizer: Optimizer, step: Callable[..., Any], closure: Callable[[], Any] | None = None, **kwargs: Any
    ) -> Any:
        """The user's code steps an optimizer in manual optimization, and perhaps not by way of Lightning."""
        if self._is_lightnings:
            return step(closure=closure, **kwargs)

        def corrected() -> Any:
            loss = None if closure is None else closure()
            self.before_optimizer_step(optimizer)
            return loss

        with self.bank.training.entries.watch(optimizer):
            loss = step(closure=corrected, **kwargs)
        self._record_step()
        return loss

    def call_entrywise(self, optimizer: Optimizer) -> None:
        """Let callbacks change the gradients of one client, or of a wave, where Lightning does not call them."""
        for callback in self._entrywise:
            callback.on_before_optimizer_step(self.module.trainer, self.module, optimizer)

    def _slots(self, clients: Sequence[int]) -> slice | list[int]:
        """Where clients are among the rows; a slice, if they are neighbours there, gives views."""
        slots = [self.bank.slot(client) for client in clients]
        stop = slots[0] + len(slots)
        return slice(slots[0], stop) if slots == list(range(slots[0], stop)) else slots

    def _finish_backward(self) -> None:
        """Make gradients what all that look at them expect: dense, and of the client's whole minibatch."""
        make_dense(self.bank.parameters, self.bank.training.optimizers)
        replicas = self.federation.ranks.replicas
        if self.federation.shard_checks is not None:  # FSDP has averaged them
            self.federation.shard_checks.after_backward()
        elif replicas is not None:
            assert self.part is not None
            average_over_replicas(self.bank.parameters, self.part.weight, replicas)

    # -------------------------------------------------------------------------------------------------- second passes

    def gradient_of(self, part: ClientBatch, step: Callable[..., Any]) -> list[Tensor | None]:
        """The gradient of one client's minibatch at its present row, of which nothing else remains."""
        self.enter(part)
        self._step, self._arguments = step, (self.step_arguments, {})
        accumulated = [parameter.grad for parameter in self.bank.parameters]
        with self.untraced():
            self._evaluate()
        gradient = [parameter.grad for parameter in self.bank.parameters]
        for parameter, earlier in zip(self.bank.parameters, accumulated):
            parameter.grad = earlier
        self.part = None
        return gradient

    def _recompute(self) -> None:
        """Repeat the last step and its backward pass at the present row, leaving no other trace."""
        assert self.part is not None and self._replay is not None and self._recording is not None
        with self._replay.rewound(self._recording):
            if self._recording.random is None:
                seed_generators(self.seed_of(self.part), self.device)
            self._evaluate()
        self.bank.rows.take_over()

    @torch.enable_grad()
    def _evaluate(self) -> None:
        assert self.part is not None and self._step is not None
        args, kwargs = self._arguments
        self.bank.training.clear_gradients()
        output = self._step(self.part.batch, *args, **kwargs)
        accumulate = self.module.trainer.accumulate_grad_batches
        loss = ClosureResult.from_training_step_output(output, accumulate).closure_loss
        if loss is None:  # the step leaves this minibatch out
            return
        if self.hooks_in_use or self.bank.training.scaler is not None:
            backward_with_hooks(self.module, loss)
        else:
            backpropagate(loss)
        self._finish_backward()

    def _recompute_manual(self) -> None:
        """The same for the backward pass that a step with manual optimization has just made."""
        assert self.part is not None and self._step is not None
        args, kwargs = self._arguments
        wanted, self._backward_passes = self._backward_passes, 0
        assert self._manual_replay is not None
        self._wanted_pass = wanted
        self.bank.training.clear_gradients()
        try:
            with self._manual_replay.rewound(), torch.enable_grad():
                self._step(self.part.batch, *args, **kwargs)
                raise RuntimeError(
                    f"{type(self.module).__name__}.training_step has called manual_backward {wanted} times, but fewer "
                    f"times when {type(self._second_pass).__name__} repeated the step on the same minibatch. Make the "
                    "number of calls depend only on the minibatch and batch_idx."
                )
        finally:
            self._backward_passes, self._wanted_pass = wanted, None

    def _backpropagate_again(self, backward: Callable[[], Any]) -> Any:
        if self._backward_passes != self._wanted_pass:
            return backward()
        self.bank.training.clear_gradients()
        backward()
        self._finish_backward()
        raise Reached

    @contextmanager
    def untraced(self) -> Iterator[None]:
        """Neither ``self.log``, nor metrics, nor buffers notice what runs inside."""
        bank = self.bank
        bank.absorb()
        rows = [matrix.bound for matrix in (bank.buffers, bank.counters)]
        saved = [row.clone() for row in rows]
        with ExitStack() as stack:
            stack.enter_context(logging_by(self.module, self.logs.ignored))
            for metric in self._metrics:
                stack.enter_context(frozen(metric))
            yield
        bank.absorb()
        for row, before in zip(rows, saved):
            row.copy_(before)
