"""Evaluates a minibatch again without side effects, as SAM's second pass, trial steps and monitors require."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch._C._functorch import is_batchedtensor
from torch.nn.parameter import is_lazy
from torch.utils._pytree import tree_leaves, tree_map_only
from torchmetrics import Metric

from lightning_fed._lightning import (
    ClosureResult,
    LightningModule,
    _collect_rng_states,
    _set_rng_states,
    is_param_in_hook_signature,
    isolate_rng,
    rank_zero_warn,
)
from lightning_fed._lightning.direct_logs import LoggingBy
from lightning_fed._lightning.patches import Patches
from lightning_fed.module_state.frozen_parameters import copied_frozen
from lightning_fed.module_state.snapshot import Snapshot

Measure = Callable[[LightningModule, Any], Tensor | float | None]


class HeadReached(BaseException):
    """Ends a step whose remainder is not needed; the user's ``except Exception`` does not catch it."""


class MissingForward(ValueError):
    """A step has not called the layers that an algorithm reads, which is no error if it has skipped its minibatch."""


@contextmanager
def isolated(
    module: LightningModule, *, attributes: bool = True, freezes_metrics: bool = False, mutes_loggers: bool = True
) -> Iterator[None]:
    """Run a block without logging, and undo its effects on buffers, metrics, rates and the global generators.

    Args:
        module: the user's.
        attributes: also restore everything else that can be reached from it, except trainable weights and a large base.
        freezes_metrics: skip the updates of metrics instead of undoing them, which is faster; see :func:`frozen`.
        mutes_loggers: see :func:`muted_loggers`.
    """
    state, parts = Snapshot(), [*module.modules()]
    metrics = [part for part in parts if isinstance(part, Metric)]
    for value in (
        [module] if attributes else [*(part._buffers for part in parts), *([] if freezes_metrics else metrics)]
    ):
        state.add(value)
    trained = [each for each in state.parameters if each.requires_grad]
    state.spare(trained)
    if attributes and len(trained) < len(state.parameters) and not any(map(is_lazy, state.parameters)):
        for parameter in copied_frozen(module, trained, sum(map(Tensor.numel, trained))):  # a step may update a teacher
            state.add_tensor(parameter)
    with isolate_rng(include_cuda=on_gpu(module)), ExitStack() as stack:
        stack.callback(state.restore)
        for optimizer in getattr(getattr(module, "_trainer", None), "optimizers", ()):  # a step may set its rate
            for group in (group for group in optimizer.param_groups if "lr" in group):
                stack.callback(group.__setitem__, "lr", group["lr"])
        for part in parts:
            if isinstance(part, LightningModule):
                stack.enter_context(unlogged(part))
        if mutes_loggers:
            stack.enter_context(muted_loggers(module))
        stack.enter_context(frozen(*metrics if freezes_metrics else ()))
        yield


def on_unchanged_batch(step: Callable[..., Any], batch: Any) -> Callable[..., Any]:
    """A step for repeated calls on one minibatch, which it may change in place or take entries from."""
    state, is_used = Snapshot(), False
    state.add(batch)

    def run(*args: Any, **kwargs: Any) -> Any:
        nonlocal is_used
        if is_used:
            state.restore()
        is_used = True
        return step(*args, **kwargs)

    return run


def untraced(module: LightningModule) -> AbstractContextManager[None]:
    """Run a block without affecting ``self.log``, metrics, buffers or random generators.

    Buffers are restored, including BatchNorm statistics and buffers that the module replaces. Metrics that are not
    submodules and direct calls to loggers are not covered.
    """
    return isolated(module, attributes=False, freezes_metrics=True, mutes_loggers=False)


@contextmanager
def without_metrics(module: nn.Module, context: AbstractContextManager[Any], *, thaws: bool = False) -> Iterator[None]:
    """Enter a context in which metrics count nothing, as for padding; a reset lasts, unless it ``thaws`` them."""
    with context, frozen(*(part for part in module.modules() if isinstance(part, Metric)), reuse=False, thaws=thaws):
        yield


def unlogged(module: LightningModule) -> AbstractContextManager[None]:
    """``self.log`` logs nothing."""
    # Dynamo would trace a function that it has not seen, and compile the user's step anew.
    is_compiled = getattr(module, "_compiler_ctx", None) is not None
    return logging_by(module, uncompiled_ignore_log() if is_compiled else ignore_log)


@contextmanager
def muted_loggers(module: nn.Module, save: Callable[..., None] | None = None) -> Iterator[None]:
    """Direct calls to loggers, W&B and TensorBoard log nothing; ``save_checkpoint`` is skipped, or goes to ``save``."""
    from lightning_fed.module_state.interception import divert, divert_trackers, skip_checkpoint

    loggers = getattr(getattr(module, "_trainer", None), "_loggers", None)  # no list during a vectorized step
    with Patches() as patches:
        divert_trackers(patches, ignore_log, loggers if type(loggers) is list else ())
        if type(loggers) is list:  # on the class, since a new attribute of the Trainer would count as a step's effect
            divert(patches, type(module._trainer), "save_checkpoint", save or partial(skip_checkpoint, patches))
        yield


def logging_by(module: LightningModule, log: Callable[..., None]) -> AbstractContextManager[None]:
    """``self.log`` is another function inside."""
    return LoggingBy(module, log)


@contextmanager
def restored_modes(module: nn.Module) -> Iterator[None]:
    """Each layer is afterwards in the mode, training or evaluation, in which it was."""
    modes = {layer: layer.training for layer in module.modules()}
    try:
        yield
    finally:
        for layer, mode in modes.items():
            layer.training = mode


@contextmanager
def restored_requires_grad(module: nn.Module) -> Iterator[None]:
    """For a step that is ended early, and so leaves an optimizer toggled."""
    with ExitStack() as stack:
        for parameter in module.parameters():
            stack.callback(parameter.requires_grad_, parameter.requires_grad)
        yield


@cache
def uncompiled_ignore_log() -> Callable[..., None]:
    return torch.compiler.disable(ignore_log)


def ignore_log(*args: Any, **kwargs: Any) -> None:
    """A ``self.log`` that logs nothing."""


def frozen(*metrics: Metric, reuse: bool | Sequence[bool] = True, thaws: bool = True) -> AbstractContextManager[Any]:
    """See :class:`~lightning_fed.module_state.frozen_metrics.FrozenMetrics`."""
    if not metrics:
        return nullcontext()
    from lightning_fed.module_state.frozen_metrics import FrozenMetrics

    return FrozenMetrics(metrics, [reuse] * len(metrics) if isinstance(reuse, bool) else reuse, thaws)


def random_state(module: LightningModule) -> dict[str, Any]:
    """The state of all generators that the module's device can draw from."""
    return _collect_rng_states(include_cuda=on_gpu(module))


def restore_random_state(state: dict[str, Any]) -> None:
    """Inverse of :func:`random_state`."""
    _set_rng_states(state)


def loss_of(output: Any, accumulate: int) -> Tensor | None:
    """The loss to backpropagate, from what ``training_step`` returned; None if it skipped the minibatch."""
    return ClosureResult.from_training_step_output(output, accumulate).closure_loss


def training_loss(module: LightningModule, batch: Any, index: int = 0, *, may_train: bool = False) -> Tensor | None:
    """What ``training_step`` makes of a copy of a minibatch; only if it ``may_train`` can it turn dropout on."""
    from lightning_fed.module_state.evaluation_mode import kept_in_evaluation

    warn_if_maximized(module)
    batch = tree_map_only(Tensor, copy_if_plain, batch)
    takes_index = is_param_in_hook_signature(module.training_step, "batch_idx", min_args=2)
    objects = Snapshot(copies=not torch.is_grad_enabled())  # a backward pass needs the tensors as the step left them
    objects.add(tuple(each for each in tree_leaves(batch) if not isinstance(each, Tensor)))
    try:
        with nullcontext() if may_train else kept_in_evaluation():
            loss = loss_of(module.training_step(*(batch, index) if takes_index else (batch,)), 1)
    finally:
        objects.restore()
    return None if loss is None else loss.squeeze()


def copy_if_plain(tensor: Tensor) -> Tensor:
    """A clone has no attributes, and without gradients it would not require them; vmap hides the latter."""
    return tensor if vars(tensor) or (not is_batchedtensor(tensor) and tensor.requires_grad) else tensor.clone()


def ascends(group: dict[str, Any]) -> bool:
    """Whether a parameter group moves along its gradient, as Lagrange multipliers do."""
    return bool(group.get("maximize")) != (isinstance(rate := group.get("lr"), float) and rate < 0)


def warn_if_maximized(module: LightningModule) -> None:
    """For code that compares or extends the step's result, or seeks its worst case."""
    optimizers = module.trainer.optimizers if getattr(module, "_trainer", None) else []
    if {ascends(group) for optimizer in optimizers for group in optimizer.param_groups} == {True}:
        rank_zero_warn(
            "The optimizer maximizes what training_step returns, but SAM, a monitor or the strategy treats it as a "
            "loss, and so has the wrong sign. Return its negative, and remove maximize=True."
        )


def transferred(module: LightningModule, batch: Any, dataloader_idx: int = 0) -> Any:
    """A loader's batch as Lightning passes it to a step: converted, and through all three transfer hooks."""
    batch = module._on_before_batch_transfer(module.trainer.precision_plugin.convert_input(batch), dataloader_idx)
    return module.trainer.strategy.batch_to_device(batch, dataloader_idx=dataloader_idx)


def on_gpu(module: LightningModule) -> bool:
    """Whether the module draws random numbers on a CUDA device."""
    return module.device.type == "cuda"
