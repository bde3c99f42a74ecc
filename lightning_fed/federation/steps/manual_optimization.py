"""Manual optimization, in which the ``training_step`` backpropagates and steps by itself."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial, update_wrapper
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_fed._lightning import LightningModule
from lightning_fed._lightning.patches import patched
from lightning_fed.second_pass import random_state, restore_random_state
from lightning_fed.sharpness.replay import Recording, Replay


def has_gradients(optimizer: Optimizer) -> bool:
    """Whether a step would change something."""
    return any(parameter.grad is not None for group in optimizer.param_groups for parameter in group["params"])


class StepsTaken:
    """The optimizers that a minibatch steps."""

    def __init__(self) -> None:
        self.taken: list[Optimizer] = []

    def add(self, optimizer: Optimizer) -> None:
        self.taken.append(optimizer)

    def check(self, optimizers: Sequence[Optimizer], reckons: str, module: LightningModule) -> None:
        """Refuse what an algorithm cannot know that counts on one step of each optimizer.

        Raises:
            ValueError: naming the algorithm and the module.
        """
        name = type(module).__name__
        if sorted(map(id, self.taken)) != sorted(map(id, optimizers)):
            raise ValueError(
                f"{reckons} requires one step of each optimizer per minibatch, but {name}.training_step has taken "
                f"{len(self.taken)} with {len(optimizers)} optimizer(s). Use automatic optimization, which can "
                "accumulate gradients, or another strategy."
            )


@contextmanager
def followed(optimizers: Sequence[Optimizer], follow: Callable[..., Any]) -> Iterator[None]:
    """Inside, steps are followed that go past Lightning, as with ``self.optimizers(use_pl_optimizer=False)``, too.

    Args:
        optimizers: those of the Trainer.
        follow: called with the optimizer and its ``step``, and with what that was to be called with.
    """
    with ExitStack() as stack:
        for optimizer in optimizers:
            stack.enter_context(
                patched(optimizer, "step", update_wrapper(partial(follow, optimizer, optimizer.step), optimizer.step))
            )
        yield


class Reached(BaseException):
    """The backward pass is done, and the rest of the step need not run. Not for ``except Exception`` to catch."""


class ManualReplay:
    """Repeats a ``training_step`` with manual optimization from inside its first pass.

    Such a step returns no loss, so all of it runs again, up to the backward pass whose gradient is wanted. Optimizers
    do not step then: each step is replaced by its recorded result, so every line sees the weights that it first saw.

    Args:
        replay: of the module.
        recording: made just now, before the step.
    """

    def __init__(self, replay: Replay, recording: Recording) -> None:
        self._replay, self._recording, self._module = replay, recording, replay.module
        self._progress = self._module.trainer.fit_loop.epoch_loop.manual_optimization.optim_step_progress.total
        self._global_step = self._progress.completed
        self._flags = [weight.requires_grad for weight in replay.weights]
        self._results: list[tuple[list[Tensor], dict[str, Any]]] = []

    def record_step(self) -> None:
        """An optimizer has stepped in the first pass."""
        self._results.append((self._replay.copy_weights(), random_state(self._module)))

    @contextmanager
    def rewound(self) -> Iterator[None]:
        """Inside, the step runs again until :class:`Reached`."""
        trainer, results = self._module.trainer, iter(self._results)

        def step(counted: int, closure: Any = None, *args: Any, **kwargs: Any) -> Any:
            loss = call_closure(closure)
            if (result := next(results, None)) is not None:
                set_weights(result[0])
                restore_random_state(result[1])
            self._progress.completed += counted
            return loss

        with ExitStack() as stack:
            stack.callback(torch.clear_autocast_cache)
            stack.callback(setattr, self._progress, "completed", self._progress.completed)
            set_weights = stack.enter_context(self._replay.rewound(self._recording))
            self._progress.completed = self._global_step
            for weight, flag in zip(self._replay.weights, self._flags):
                weight.requires_grad_(flag)
            for optimizer in trainer.optimizers:
                stack.enter_context(patched(optimizer, "step", partial(step, 0)))
            for wrapper in trainer.strategy._lightning_optimizers:
                stack.enter_context(patched(wrapper, "step", partial(step, 1)))
            for config in trainer.lr_scheduler_configs:
                stack.enter_context(patched(config.scheduler, "step", call_closure))
            with suppress(Reached):
                yield


def call_closure(closure: Any = None, *args: Any, **kwargs: Any) -> Any:
    """Instead of a ``step``."""
    return closure() if callable(closure) else None
