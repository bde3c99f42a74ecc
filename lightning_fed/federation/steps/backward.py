"""The backward pass of a local step: the average over a client's ranks, and the second pass of a rule such as SAM."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor, nn

from lightning_fed._lightning import LightningModule, rank_zero_warn
from lightning_fed._lightning.patches import Patch
from lightning_fed.federation.clients.parameters import held_by
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.joint_batch import ClientBatch
from lightning_fed.federation.plan.randomness import seed_generators
from lightning_fed.federation.steps.dense_gradients import make_dense, make_sparse
from lightning_fed.federation.steps.direct_calls import backpropagate, loss_and_extra
from lightning_fed.federation.steps.replicas import average_over_replicas
from lightning_fed.federation.steps.rules import LocalGradient, LocalRule, SharpnessAwareRule
from lightning_fed.federation.steps.single_samples import backward_or_skip

if TYPE_CHECKING:  # only a second pass needs them
    from lightning_fed.federation.steps.manual_replay import ManualReplay
    from lightning_fed.sharpness.replay import Recording, Replay


class FirstPass(NamedTuple):
    """What repeating a minibatch needs: its step, the state that it saw, its seed, and this rank's share of it."""

    step: Callable[[], Any]
    recording: Recording
    seed: int
    weight: float


class Backward:
    """Computes the gradients of the bound client or vectorized group.

    Attributes:
        rule: the one that takes a second pass, if any.
        is_plain: nothing follows a backward pass before the optimizer's step.
        has_replicas: other ranks wait for this one's gradient, also if its step returns no loss.
        part: the current minibatch, and ``seed`` that of its random numbers.
        weight: this rank's share of the running minibatch, which in a second pass can be an earlier one.
        was_called: the module backpropagates through Lightning.
        is_second: the second pass of automatic optimization is running.
    """

    def __init__(self, federation: Federation, module: LightningModule) -> None:
        self._federation, self._module, self._bank = federation, module, federation.bank
        self.uses_hooks = False  # somebody overrides a hook inside the step
        self.has_replicas = federation.ranks.replicas is not None
        self.rule: LocalRule | None = None
        self.is_plain, self.was_called = True, module.automatic_optimization
        self.part, self.seed, self.weight = ClientBatch(0, 0, True, True, 1.0), 0, 1.0
        self._replay: Replay | None = None
        self._frozen: set[nn.Parameter] = set()  # which the replay restores like other state
        self._first: FirstPass | None = None
        self._windows: dict[int, list[FirstPass]] = {}  # by client, the minibatches that await their second pass
        self.manual: ManualReplay | None = None
        self.is_second = False

    def begin_step(self, begins_window: bool) -> None:
        """Look for the rule, which a callback may have added."""
        federation = self._federation
        if begins_window:
            self._windows.clear()
            if self._frozen and self._frozen != self._frozen_in_rows():
                self._replay, self._frozen = None, set()
        self.rule = next((rule for rule in federation.rules if rule.takes_second_pass), None)
        is_local = federation.ranks.replicas is None and not federation.algorithm.gathers_gradients
        self.is_plain = is_local and self.rule is None

    def forget(self) -> None:
        """The rows have changed, so what was recorded refers to other tensors."""
        if self.manual is not None:
            raise ValueError("a second pass cannot repeat the step with manual optimization that has unfrozen them.")
        self._replay = None
        self._windows.clear()

    def is_repeating(self) -> bool:
        """Whether a step with manual optimization is running for the second time."""
        return self.manual is not None and self.manual.is_repeating

    @property
    def _may_fall_back(self) -> bool:
        """Whether the first gradient can stand in for a second one, for which no other rank waits."""
        return isinstance(self.rule, SharpnessAwareRule) and not self.has_replicas

    def _frozen_in_rows(self) -> set[nn.Parameter]:
        """Beside a fine-tuning callback, rows also hold frozen parameters, such as a teacher's."""
        return {parameter for parameter in self.untrained() if not parameter.requires_grad}

    def _new_replay(self) -> Replay:
        from lightning_fed.sharpness.replay import Replay

        self._frozen = self._frozen_in_rows()
        return Replay(self._module, [each for each in self._bank.parameters if each not in self._frozen])

    def record(self, step: Callable[[], Any], batch: Any) -> Any:
        """Run a ``training_step`` so that the rule can repeat it."""
        from lightning_fed.federation.steps.manual_replay import ManualReplay

        is_manual = not self._module.automatic_optimization
        replay = self._replay = self._replay or self._new_replay()
        is_first = not (self.part.index or self._federation.turns[self.part.client])
        recording = replay.record(batch, with_random=is_manual or self.uses_hooks, is_first=is_first)
        self._first = FirstPass(step, recording, self.seed, self.weight)
        self.manual = ManualReplay(self._replay, step, recording) if is_manual else None
        try:
            with replay.logs.first_pass():
                output = with_copied_tensors(step())
        finally:
            self.manual = None
        if self._replay is not replay:  # the step has unfrozen parameters
            self._replay = self._new_replay()
            self._replay.adopt(recording, replay)
        if is_manual or self.has_replicas or output is not None:
            return output
        self._replay.settle()  # no backward pass follows; else what hooks write next would count as the step's
        if self.part.steps_optimizer and self.part.client in self._windows:
            self._first = None
            self.run(lambda: None, [self.part.client])
        return output

    def run(
        self, backward: Callable[[], Any], clients: Sequence[int], recompute: Callable[[], None] | None = None
    ) -> Any:
        """Backpropagate, and let the rule replace the gradient. A vectorized group passes its own ``recompute``."""
        bank, manual, self.was_called = self._bank, self.manual, True
        if manual is not None and manual.count_backward():
            bank.training.clear_gradients()
            backward()
            self._finish()
            manual.leave()
        if self.rule is None or self.is_repeating():
            loss = backward()
            if self.rule is None and not self.is_plain:
                self._finish()
            return loss

        def recompute_at_row() -> None:
            bank.sync()
            bank.rows.align()
            try:
                recompute() if recompute else self._recompute(window)
            finally:
                bank.rows.take_over()

        window = self._windows.pop(clients[0], [])
        accumulated = [] if window else [parameter.grad for parameter in bank.parameters]
        if not window:
            bank.training.clear_gradients()
        loss = backward()
        self._finish()
        if self._replay is not None and recompute is None:
            self._replay.settle()
            bank.rows.take_over()
            window += [self._first] if self._first else []
            if self._awaits_window(self.rule, accumulated):
                self._windows[clients[0]] = window
                return loss
        if manual is None and self.rule._covers_window:
            for parameter in self.untrained():  # SAM perturbs what the optimizer holds, as without a federation
                parameter.grad = None
        first = [parameter.grad for parameter in bank.parameters] if manual else []
        # The rule restores the weights exactly, so graphs that a manual step still holds remain valid.
        with torch.autograd._unsafe_preserve_version_counter(tuple(bank.parameters) if manual else ()):
            self.rule.after_backward(LocalGradient(clients, bank.rows.bound, bank.parameters, recompute_at_row))
        for parameter, gradient in zip(bank.parameters, first) if manual and manual.has_missed else ():
            parameter.grad = gradient
        bank.sync()
        bank.rows.align()
        for parameter, earlier in zip(bank.parameters, accumulated):
            if earlier is not None:
                parameter.grad = earlier if parameter.grad is None else parameter.grad + earlier
        make_sparse(bank.training.optimizers)
        return loss

    def untrained(self) -> list[nn.Parameter]:
        """The parameters in rows that no optimizer holds."""
        held = held_by(self._bank.training.optimizers)
        return [parameter for parameter in self._bank.parameters if parameter not in held]

    def _awaits_window(self, rule: LocalRule, accumulated: list[Tensor | None]) -> bool:
        """Whether the second pass waits for further minibatches; ``accumulated`` is of some that it cannot repeat."""
        if self.manual is not None or not rule._covers_window or not self._bank.training.keep_gradients:
            return False
        if is_resumed := any(gradient is not None for gradient in accumulated):
            rank_zero_warn(
                "The fit has resumed or unfrozen layers within an accumulation window, whose earlier minibatches SAM "
                "cannot repeat, so this one step is inexact. Do so after a multiple of accumulate_grad_batches."
            )
        return not (is_resumed or self.part.steps_optimizer)

    @torch.enable_grad()
    def evaluate(self, step: Callable[[], Any], begins_window: bool = True) -> None:
        """Add the gradients of a ``training_step`` of automatic optimization."""
        loss, _ = loss_and_extra(step(), self._module.trainer.accumulate_grad_batches)
        if begins_window:  # Lightning drops what the step itself has backpropagated
            self._bank.training.clear_gradients()
        if loss is None:
            if not self.has_replicas:
                return
        elif self.uses_hooks or self._bank.training.scaler is not None:
            from lightning_fed.sharpness.replay import backward_with_hooks

            self.or_skip(partial(backward_with_hooks, self._module, loss))
        else:
            self.or_skip(partial(backpropagate, loss))
        self._finish()

    def or_skip(self, backward: Callable[[], Any]) -> Any:
        """Run the backward pass of the current minibatch, which is skipped if it has one sample and fails."""
        return backward_or_skip(self._federation, self.part, backward)

    def _recompute(self, window: list[FirstPass]) -> None:
        """Repeat steps and their backward passes at the present row, leaving no other trace."""
        bank, trained = self._bank, self.manual.have_gradients() if self.manual else []
        bank.training.clear_gradients()
        bank.own.hooks.begin_pass(bank.bound, is_repeated=True)
        if self.manual is not None:
            self.manual.repeat(type(self.rule).__name__, trained, self._may_fall_back)
        for number, (step, recording, seed, weight) in enumerate(window if self.manual is None else ()):
            assert self._replay is not None
            with self._replay.rewound(recording), Patch(self, "is_second", True), Patch(self, "weight", weight):
                if recording.random is None:
                    seed_generators(seed, self._federation.ranks.device)
                self.evaluate(step, begins_window=not number)
        bank.own.hooks.begin_pass(bank.bound)

    def _finish(self) -> None:
        """Make the gradients dense, and those of the client's whole minibatch."""
        federation, bank = self._federation, self._bank
        make_dense(bank.parameters, bank.training.optimizers if self.rule is None else ())
        if self.has_replicas and federation.ranks.replicas is not None:
            average_over_replicas(bank.parameters, self.weight, federation.ranks.replicas)


def with_copied_tensors(output: Any) -> Any:
    """A step's output in memory of its own: under CUDA graphs the second pass overwrites the first one's."""
    if type(output) is dict:
        return {name: with_copied_tensors(value) for name, value in output.items()}
    return output.clone() if isinstance(output, Tensor) else output
