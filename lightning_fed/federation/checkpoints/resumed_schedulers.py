"""Schedulers that Lightning restores incompletely: in the module's attributes, in other schedulers, or with layers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import LightningModule, StochasticWeightAveraging, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.steps.scheduler_steps import held_schedulers, schedulers_in


def watch_unsaved_schedulers(module: LightningModule, patches: Patches) -> None:
    """For a resumed fit: checkpoints hold only the schedulers that ``configure_optimizers`` returns."""
    saved = [config.scheduler for config in module.trainer.lr_scheduler_configs]
    saved += [inner for each in saved if hasattr(each, "__dict__") for inner in schedulers_in(each)]
    unsaved: list[Any] = [each for each in held_schedulers(module) if each not in saved]

    def run_epoch(advance: Callable[[], None]) -> None:
        if names := [type(each).__name__ for each in unsaved if getattr(each, "last_epoch", None) == 0]:
            rank_zero_warn(
                f"The module's {names[0]} starts anew after resuming, as in plain Lightning, because "
                "configure_optimizers does not return it. Save its state_dict in on_save_checkpoint, and load it."
            )
        unsaved.clear()
        advance()

    if unsaved:
        patches.wrap(module.trainer.fit_loop, "advance", run_epoch)


def keep_layers_of_schedulers(module: LightningModule, patches: Patches) -> None:
    """Loading a scheduler's state would replace the layers and parameters that it refers to by copies."""
    own = {*map(id, (module.trainer, *module.modules(), *module.parameters()))}

    def is_reference(value: Any) -> bool:
        values = value if isinstance(value, (list, tuple)) else [getattr(value, "__self__", value)]
        return bool(values) and own.issuperset(map(id, values))

    def restore(load: Callable[[], None]) -> None:
        stores = [getattr(config.scheduler, "__dict__", {}) for config in module.trainer.lr_scheduler_configs]
        references = [{key: value for key, value in store.items() if is_reference(value)} for store in stores]
        load()
        for store, kept in zip(stores, references):
            store.update(kept)

    patches.wrap(module.trainer._checkpoint_connector, "restore_lr_schedulers", restore)


def reconnect_schedulers(module: LightningModule) -> None:
    """A warm-up wrapper saves its inner scheduler as an object, which is restored with a copy of the optimizer."""
    weights = {*map(id, module.parameters())}
    for outer in (config.scheduler for config in module.trainer.lr_scheduler_configs):
        for inner in schedulers_in(outer) if "optimizer" in getattr(outer, "__dict__", ()) else ():
            groups = getattr(getattr(inner, "optimizer", None), "param_groups", ())
            is_copy = weights.isdisjoint(id(each) for group in groups for each in group["params"])
            if is_copy and shapes_in(groups) == shapes_in(outer.optimizer.param_groups):
                inner.optimizer = outer.optimizer


def shapes_in(groups: Any) -> list[list[Any]]:
    return [[each.shape for each in group["params"]] for group in groups]


def warn_of_dropped_swa(trainer: Any, checkpoint: dict[str, Any]) -> None:
    """SWA installs its scheduler again after resuming, also if a hook has replaced the optimizers since it began."""
    if any(isinstance(state, dict) and "anneal_epochs" in state for state in checkpoint.get("lr_schedulers", ())):
        return
    for callback in trainer.callbacks:
        is_swa = isinstance(callback, StochasticWeightAveraging)
        if is_swa and checkpoint.get("callbacks", {}).get(callback.state_key, {}).get("scheduler_state"):
            rank_zero_warn(
                "A hook had replaced the optimizers, and with them the scheduler of StochasticWeightAveraging. As in "
                "plain Lightning, it is in effect again after resuming. Replace them before swa_epoch_start."
            )
