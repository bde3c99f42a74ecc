"""Compares the settings that change a site's training, beyond those that the kernel compares for all ranks."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from lightning_fed._lightning import (
    BaseFinetuning,
    EarlyStopping,
    GradientAccumulationScheduler,
    LRSchedulerConfig,
    StochasticWeightAveraging,
    WeightAveraging,
    rank_zero_warn,
)
from lightning_fed.federation.checkpoints.settings import plain
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.launch.agreement import Facts, find_difference
from lightning_fed.federation.steps.hooks_in_use import EngineCallback

TRAINER_SETTINGS = "gradient_clip_val", "gradient_clip_algorithm", "overfit_batches"
IMPLEMENTATION = "params", "param_names", "foreach", "fused", "capturable", "differentiable"  # of an optimizer
STEERING = BaseFinetuning, EarlyStopping, GradientAccumulationScheduler, StochasticWeightAveraging, WeightAveraging
GRADIENT_HOOKS = "on_before_backward", "on_after_backward", "on_before_optimizer_step"


def compare_schedules(federation: Federation, configs: Sequence[LRSchedulerConfig]) -> None:
    """Raise a ValueError if the sites' schedules differ in length, as when each is sized by its own loader.

    With fault tolerance it warns, since a site may have started without the sizes of the others.
    """
    facts = {f"scheduler {number}": lengths_of(config.scheduler) for number, config in enumerate(configs)}
    if difference := find_difference(federation, "schedulers", facts):
        why = f"{difference} All sites take equally many Trainer steps: use trainer.estimated_stepping_batches."
        if not federation.ranks.is_elastic:
            raise ValueError(why)
        warnings.warn(why, stacklevel=2)


def lengths_of(scheduler: Any) -> Facts:
    """A scheduler's class and step counts, also those in its functions and in the schedulers that it chains."""
    attributes = vars(scheduler)
    counts = {name: value for name, value in attributes.items() if type(value) is int and not name.startswith("_")}
    inner = [*map(lengths_of, attributes.get("_schedulers", ())), *plain(attributes.get("lr_lambdas", []))]
    return {"class": type(scheduler).__name__, **counts, **({"parts": inner} if inner else {})}


def compare_own_choices(federation: Federation, trainer: Any) -> None:
    """Warn of different settings that a site may choose for itself; a collective call."""
    facts: Facts = {name: getattr(trainer, name) or None for name in TRAINER_SETTINGS}
    facts["gradient_clip_algorithm"] = facts["gradient_clip_val"] and (facts["gradient_clip_algorithm"] or "norm")
    facts |= optimizer_options(trainer.optimizers)
    for number, config in enumerate(trainer.lr_scheduler_configs):
        options = {"interval": config.interval, "frequency": config.frequency, "monitor": config.monitor}
        facts |= {f"scheduler {number} {name}": value for name, value in (options | shape_of(config.scheduler)).items()}
    for callback in filter(steers_training, trainer.callbacks):
        facts.setdefault(type(callback).__name__, []).append(arguments_of(callback))
    if difference := find_difference(federation, "own choices", facts):
        rank_zero_warn(f"{difference} Each site trains with its own value. Use the same one unless that is intended.")


def optimizer_options(optimizers: Sequence[Optimizer]) -> Facts:
    """The parameter groups' sizes, and their options that are no floats; ``compare_optimizers`` has those."""
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    names = {name for group in groups for name, value in group.items() if isinstance(value, (int, str, Tensor))}
    facts = {
        f"optimizer {name}": [number(each.get(name)) for each in groups] for name in sorted(names - {*IMPLEMENTATION})
    }
    return facts | {"tensors per parameter group": [len(group["params"]) for group in groups]}


def shape_of(scheduler: Any) -> Facts:
    """A scheduler's arguments that :func:`lengths_of` leaves out, such as its factor."""
    facts = {name: value for name, value in arguments_of(scheduler).items() if type(value) is not int}
    inner = [*map(shape_of, getattr(scheduler, "_schedulers", ()))]
    return facts | ({"parts": inner} if inner else {})


def steers_training(callback: Any) -> bool:
    """Whether a callback changes gradients, weights or the length of a fit. Others, such as monitors, may differ."""
    kind = type(callback)
    if kind.__module__.startswith("lightning_fed."):
        return kind.__module__.split(".")[2] in ("gradients", "adaptive_batch_size", "schedule_free")
    own = [base for base in kind.__mro__ if not base.__module__.startswith(("lightning.", "pytorch_lightning."))]
    sees_gradients = any(hook in vars(base) for base in own for hook in GRADIENT_HOOKS)
    return isinstance(callback, STEERING) or (sees_gradients and not isinstance(callback, EngineCallback))


def arguments_of(owner: Any) -> Facts:
    """The numbers that an object keeps under the names of its constructor's arguments. Text could be a private path."""
    found = {}
    for name in inspect.signature(type(owner).__init__).parameters:
        value = getattr(owner, name, getattr(owner, f"_{name}", None))
        parts = [*value, *value.values()] if isinstance(value, dict) else value if type(value) is list else [value]
        if name not in ("verbose", "last_epoch") and all(isinstance(part, (int, float)) for part in parts):
            found[name] = value
    return found


def number(value: Any) -> Any:
    return value.tolist() if isinstance(value, Tensor) and value.numel() == 1 else plain(value)
