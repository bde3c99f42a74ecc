"""The second pass of a ``training_step`` with manual optimization."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NoReturn

import torch
from torch import Tensor

from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.steps.direct_calls import call_closure
from lightning_fed.module_state.shared_values import parameters_of
from lightning_fed.second_pass import random_state, restore_random_state
from lightning_fed.sharpness.replay import Recording, Replay


class Reached(BaseException):
    """Ends a repeated manual step after the wanted backward pass. ``except Exception`` must not catch it."""


class ManualReplay:
    """Repeats a ``training_step`` with manual optimization from inside its first pass.

    Such a step returns no loss, so all of it runs again, up to the backward pass whose gradient is wanted. Optimizers
    do not step then: each step is replaced by its recorded result, so every line sees the weights that it first saw.
    """

    def __init__(self, replay: Replay, step: Callable[[], Any], recording: Recording) -> None:
        self._replay, self._step, self._recording, self._module = replay, step, recording, replay.module
        self._progress = self._module.trainer.fit_loop.epoch_loop.manual_optimization.optim_step_progress.total
        self._global_step = self._progress.completed
        self._results: list[tuple[list[Tensor], dict[str, Any]]] = []
        self._passes = self._repeated_passes = 0
        self.is_repeating = self.has_missed = False

    def count_backward(self) -> bool:
        """Count a backward pass, and tell whether it is the one that is being repeated."""
        self._passes += not self.is_repeating
        self._repeated_passes += self.is_repeating
        return self.is_repeating and self._repeated_passes == self._passes

    def leave(self) -> NoReturn:
        """That backward pass is done, so the rest of the repeated step is skipped."""
        raise Reached

    def record_step(self) -> None:
        """An optimizer has stepped in the first pass."""
        self._results.append((self._replay.copy_weights(), random_state(self._module)))

    def replay_step(self, closure: Any = None, **kwargs: Any) -> Any:
        """Replaces an optimizer's ``step`` in the second pass."""
        loss = call_closure(closure)
        if (result := next(self._remaining, None)) is not None:
            self._set_weights(result[0])
            restore_random_state(result[1])
        return loss

    def _replay_counted_step(self, *args: Any, **kwargs: Any) -> Any:
        loss = self.replay_step(*args, **kwargs)
        self._progress.completed += 1
        return loss

    def have_gradients(self) -> list[bool]:
        """For each optimizer, whether any of its parameters has one."""
        optimizers = self._module.trainer.optimizers
        return [any(each.grad is not None for each in parameters_of(optimizer)) for optimizer in optimizers]

    def repeat(self, rule: str, trained: list[bool], may_miss: bool) -> None:
        """Run the step again up to its latest backward pass, and set :attr:`has_missed` if it does not get there.

        ``trained`` is :meth:`have_gradients` after that pass, which tells it from a later one for another optimizer.

        Raises:
            RuntimeError: in that case, unless ``may_miss``.
        """
        self.has_missed = False
        with Patches() as undo, suppress(Reached), torch.enable_grad():
            undo.callback(torch.clear_autocast_cache)
            undo.callback(setattr, self._progress, "completed", self._progress.completed)
            undo.callback(setattr, self, "is_repeating", False)
            self._set_weights = undo.enter_context(self._replay.rewound(self._recording))
            self._remaining, self._repeated_passes, self.is_repeating = iter(self._results), 0, True
            self._progress.completed = self._global_step
            for wrapper in self._module.trainer.strategy._lightning_optimizers:  # which would call hooks
                undo.set(wrapper, "step", self._replay_counted_step)
            self._step()
            self.has_missed = True
        self.has_missed |= may_miss and trained != self.have_gradients()
        if self.has_missed:
            problem = (
                f"{type(self._module).__name__}.training_step has called manual_backward {self._passes} times, but "
                f"left out a call when {rule} repeated the step on the same minibatch"
            )
            if not may_miss:
                raise RuntimeError(f"{problem}. Make the number of calls depend only on the minibatch and batch_idx.")
            warnings.warn(f"{problem}. Such a call uses the unperturbed gradient.", stacklevel=1)
