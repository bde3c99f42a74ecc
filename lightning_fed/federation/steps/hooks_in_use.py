"""Which of Lightning's hooks are overridden: others need not be called, and vectorized groups cannot serve some."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import product
from typing import Any

from torch.optim import Optimizer

from lightning_fed._lightning import Callback, LightningModule, MixedPrecision, Precision, is_overridden
from lightning_fed._lightning.patches import Patches, unpatched_state, without_patches
from lightning_fed.federation.clients.parameters import held_by
from lightning_fed.module_state.shared_values import is_users

IN_A_STEP = ("on_before_zero_grad", "on_before_backward", "on_after_backward", "on_before_optimizer_step")
CLIPPING = "configure_gradient_clipping", "clip_gradients"
OF_MODULE = (*IN_A_STEP, "backward", "optimizer_zero_grad", "optimizer_step", *CLIPPING)
OF_PRECISION = (
    *("optimizer_step", "_wrap_closure", "_after_closure", "pre_backward", "backward", "post_backward"),
    *("clip_gradients", "clip_grad_by_norm", "clip_grad_by_value", "main_params"),
)
START, END = OF_BATCHES = ("on_train_batch_start", "on_train_batch_end")
TRANSFER = ("on_before_batch_transfer", "transfer_batch_to_device", "on_after_batch_transfer")


def is_in_use(hook: str, owner: Any, parent: type | None = None) -> bool:
    """Whether a class overrides a hook, or somebody has put another one into the object."""
    return hook in vars(owner) or is_overridden(hook, owner, parent)


class EngineCallback(Callback):
    """A callback that does nothing of its own in a federation's local steps, so that groups need not serve its hooks.

    The engine's own companion, and callbacks that become local rules.
    """


class GradientFilter(Callback):
    """Its ``on_before_optimizer_step`` changes gradients; if clients exchange those, it gets the result."""


class EntrywiseCallback(GradientFilter):
    """A filter that works entry by entry.

    So it serves a group of M clients as well, whose parameters and gradients are ``[M, *shape]``. What it remembers it
    keeps in ``optimizer.state`` under a name, as numbers and tensors of a parameter's shape in dicts and lists: there
    each client has its own.
    """


def hooks_of_a_step(module: LightningModule, plugin: Precision) -> list[str]:
    """Who wants to see the inside of a local step, as ``Class.hook``.

    If nobody does, Lightning's dispatch of a dozen empty hooks, which costs as much as a small model's step, is left
    out; the arithmetic is the same.
    """
    registered = {*module.parameters()}  # the engine clears only their gradients
    optimizers = [each for each in module.trainer.optimizers if has_own_zero_grad(each) or held_by([each]) - registered]
    return [
        *overridden_in_callbacks(module, IN_A_STEP),
        *(f"{type(module).__name__}.{hook}" for hook in OF_MODULE if is_in_use(hook, module)),
        *(f"{type(each).__name__}.zero_grad" for each in optimizers),
        *(
            f"{type(plugin).__name__}.{hook}"
            for hook in OF_PRECISION
            if hook in without_patches(plugin, vars(plugin))
            or getattr(type(plugin), hook) not in (getattr(Precision, hook), getattr(MixedPrecision, hook))
        ),
    ]


def has_own_zero_grad(optimizer: Any) -> bool:
    return any("zero_grad" in vars(kind) for kind in (optimizer, *type(optimizer).__mro__) if kind is not Optimizer)


def shows_batches(module: LightningModule) -> bool:
    """Whether a callback is shown a joint batch, and may look into it; the module's own hooks get each client's."""
    return bool(overridden_in_callbacks(module, OF_BATCHES))


def overridden_in_callbacks(module: LightningModule, hooks: tuple[str, ...]) -> list[str]:
    """Of the Trainer's callbacks but the strategy's own, as ``Class.hook``."""
    callbacks: list[Callback] = module.trainer.callbacks  # type: ignore[attr-defined]
    return [
        f"{type(callback).__name__}.{hook}"
        for callback in callbacks
        for hook in hooks
        if not isinstance(callback, EngineCallback) and is_in_use(hook, callback, Callback)
        if not (isinstance(callback, EntrywiseCallback) and hook == "on_before_optimizer_step")
    ]


def federated_state_keys(module: LightningModule) -> set[str]:
    """What callbacks keep in ``optimizer.state`` only in a federation, and so outlasts a reset or a new optimizer."""
    callbacks: list[Callback] = module.trainer.callbacks  # type: ignore[attr-defined]
    return {key for callback in callbacks for key in getattr(callback, "_federated_state_keys", ())}


def has_transfer_hooks(owner: Any) -> bool:
    """Whether a module or a data module, which may be None, takes part in moving minibatches to the device."""
    return owner is not None and any(is_in_use(hook, owner) for hook in TRANSFER)


def precision_context_is_empty(plugin: Precision) -> bool:
    """Whether ``training_step`` runs as it is under this precision, without autocast or another default dtype."""
    return (
        type(plugin).train_step_context is Precision.train_step_context
        and type(plugin).forward_context is Precision.forward_context
    )


def wrap_hooks(module: LightningModule, hooks: Sequence[str], wrapper: Callable[..., Any], patches: Patches) -> None:
    """Wrap those that the user's module and callbacks override."""
    callbacks: list[Callback] = module.trainer.callbacks  # type: ignore[attr-defined]
    for owner, hook in product((module, *callbacks), hooks):
        if is_users(type(owner).__module__) and is_in_use(hook, owner, None if owner is module else Callback):
            patches.hide_from_copies(owner)
            patches.wrap(owner, hook, wrapper)
            if owner is not module and is_in_use("state_dict", owner, Callback):
                patches.wrap(owner, "state_dict", partial(unpatched_state, owner))
