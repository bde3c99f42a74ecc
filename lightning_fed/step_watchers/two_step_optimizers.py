"""Optimizers that expect a gradient before their ``step``, which Lightning computes only inside it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, update_wrapper
from typing import Any

from lightning_fed._lightning import Trainer, WarningCache
from lightning_fed._lightning.patches import Patches


def watch_two_step_optimizer(trainer: Trainer, patches: Patches) -> None:
    """Warn if an optimizer such as ``pytorch_optimizer.SAM`` perturbs the weights before it has run the closure."""
    module, warned, has_run = trainer.lightning_module, WarningCache(), set[str]()

    def call(name: str, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if name == "first_step" and "training_step" not in has_run:
            warned.warn(
                "The optimizer's first_step runs before training_step, so it does not perturb the weights along this "
                "minibatch's gradient. Use its base optimizer with lightning_fed.callbacks.SharpnessAware instead."
            )
        has_run.add(name)
        if name == "second_step":
            has_run.clear()
        return method(*args, **kwargs)

    for optimizer in trainer.optimizers if module.automatic_optimization else ():
        if hasattr(optimizer, "first_step") and hasattr(optimizer, "second_step"):
            for owner, name in (module, "training_step"), (optimizer, "first_step"), (optimizer, "second_step"):
                method = getattr(owner, name)
                patches.set(owner, name, update_wrapper(partial(call, name, method), method, (), ()))
