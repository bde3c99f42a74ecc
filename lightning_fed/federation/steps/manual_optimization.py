"""Manual optimization, in which the ``training_step`` backpropagates and steps by itself."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial, update_wrapper
from typing import Any

import torch
from torch.optim import Optimizer

from lightning_fed._lightning import LightningModule
from lightning_fed.second_pass import random_state, restore_random_state


def has_gradients(optimizer: Optimizer) -> bool:
    """Whether a step would change something."""
    return any(parameter.grad is not None for group in optimizer.param_groups for parameter in group["params"])


class StepsTaken:
    """The optimizers that a minibatch steps, and their rates at that moment."""

    def __init__(self) -> None:
        self.taken: list[tuple[Optimizer, list[float]]] = []

    def add(self, optimizer: Optimizer) -> None:
        self.taken.append((optimizer, rates_of(optimizer)))

    def check(self, optimizers: Sequence[Optimizer], reckons: str, module: LightningModule) -> None:
        """Refuse what an algorithm cannot know that counts on one step of each optimizer, at the round's rate.

        Raises:
            ValueError: naming the algorithm and the module.
        """
        name = type(module).__name__
        if sorted(id(optimizer) for optimizer, _ in self.taken) != sorted(map(id, optimizers)):
            raise ValueError(
                f"{reckons} requires one step of each optimizer per minibatch, but {name}.training_step has taken "
                f"{len(self.taken)} with {len(optimizers)} optimizer(s). Use automatic optimization, which can "
                "accumulate gradients, or another strategy."
            )
        if any(rates != rates_of(optimizer) for optimizer, rates in self.taken):
            raise ValueError(
                f"{reckons} requires a constant learning rate within a round, but {name}.training_step has changed "
                "it. Step schedulers in on_train_epoch_end."
            )


def rates_of(optimizer: Optimizer) -> list[float]:
    """The learning rate of each parameter group."""
    return [float(group["lr"]) for group in optimizer.param_groups]


@contextmanager
def stepping_by(stepper: Any, step: Callable[..., Any]) -> Iterator[None]:
    """``step`` of an optimizer or a scheduler is another function inside."""
    before = vars(stepper).get("step")  # schedulers put one there, to see whether it is called
    vars(stepper)["step"] = step
    try:
        yield
    finally:
        if before is None:
            del vars(stepper)["step"]
        else:
            vars(stepper)["step"] = before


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
                stepping_by(optimizer, update_wrapper(partial(follow, optimizer, optimizer.step), optimizer.step))
            )
        yield


class Reached(BaseException):
    """The backward pass is done, and the rest of the step need not run. Not for ``except Exception`` to catch."""


@contextmanager
def run_again(module: LightningModule) -> Iterator[None]:
    """A ``training_step`` inside of another one, which it leaves as it was; it ends at :class:`Reached`.

    A step with manual optimization returns no loss that could be asked for again. So the whole step runs once more, as
    far as the backward pass whose gradient is wanted. Its optimizers and schedulers do not step, an optimizer that the
    outer one has toggled is not, and generators go on afterwards as if nothing had been drawn.
    """
    trainer, state = module.trainer, random_state(module)
    steppers = [*trainer.optimizers, *trainer.strategy._lightning_optimizers]
    steppers += [config.scheduler for config in trainer.lr_scheduler_configs]
    toggled: dict[Any, bool] = module._param_requires_grad_state
    flags = {parameter: parameter.requires_grad for parameter in toggled}
    with ExitStack() as stack:
        for stepper in steppers:
            stack.enter_context(stepping_by(stepper, call_closure))
        for parameter, flag in toggled.items():
            parameter.requires_grad_(flag)
        torch.clear_autocast_cache()  # of weights that have moved since
        try:
            yield
        except Reached:
            pass
        finally:
            torch.clear_autocast_cache()
            for parameter, flag in flags.items():
                parameter.requires_grad_(flag)
            module._param_requires_grad_state = toggled
            restore_random_state(state)


def call_closure(closure: Any = None, *args: Any, **kwargs: Any) -> Any:
    """Instead of a ``step``."""
    return closure() if callable(closure) else None
