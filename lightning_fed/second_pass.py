"""Evaluates a minibatch again without side effects, as SAM's second pass requires."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves
from torchmetrics import Metric

from lightning_fed._lightning import (
    ClosureResult,
    LightningModule,
    _collect_rng_states,
    _set_rng_states,
    is_param_in_hook_signature,
    isolate_rng,
)
from lightning_fed._lightning.patches import patched
from lightning_fed.module_state.snapshot import Snapshot


@contextmanager
def untraced(module: LightningModule) -> Iterator[None]:
    """Run a block without affecting ``self.log``, metrics, buffers or random generators.

    Buffers are restored, including BatchNorm statistics and buffers that the module replaces. Metrics that are not
    submodules and direct calls to loggers are not covered.
    """
    with ExitStack() as stack:
        stack.enter_context(isolate_rng(include_cuda=on_gpu(module)))
        stack.enter_context(restored_buffers(module))
        for part in module.modules():
            if isinstance(part, LightningModule):
                stack.enter_context(unlogged(part))
            elif isinstance(part, Metric):
                stack.enter_context(frozen(part))
        yield


@contextmanager
def unlogged(module: LightningModule) -> Iterator[None]:
    """``self.log`` logs nothing."""
    # Dynamo would trace a function that it has not seen, and compile the user's step anew.
    is_compiled = getattr(module, "_compiler_ctx", None) is not None
    with logging_by(module, uncompiled_ignore_log() if is_compiled else ignore_log):
        yield


def logging_by(module: LightningModule, log: Callable[..., None]) -> AbstractContextManager[None]:
    """``self.log`` is another function inside."""
    return patched(module, "log", log)


@contextmanager
def restored_buffers(module: LightningModule) -> Iterator[None]:
    """All buffers are afterwards what they were, the same tensors with the same values."""
    places = [(part._buffers, name) for part in module.modules() for name in part._buffers]
    buffers = [owner[name] for owner, name in places]
    saved = [None if buffer is None else buffer.clone() for buffer in buffers]
    try:
        yield
    finally:
        with torch.no_grad():
            for (owner, name), buffer, before in zip(places, buffers, saved):
                owner[name] = buffer
                if buffer is not None and before is not None:
                    buffer.copy_(before)


@contextmanager
def restored_modes(module: nn.Module) -> Iterator[None]:
    """Each layer is afterwards in the mode, training or evaluation, in which it was."""
    modes = {layer: layer.training for layer in module.modules()}
    try:
        yield
    finally:
        for layer, mode in modes.items():
            layer.training = mode


@cache
def uncompiled_ignore_log() -> Callable[..., None]:
    return torch.compiler.disable(ignore_log)


def ignore_log(*args: Any, **kwargs: Any) -> None:
    """A ``self.log`` that logs nothing."""


@contextmanager
def frozen(metric: Metric, *, reuse: bool = True) -> Iterator[None]:
    """Calls of a metric return the batch value and leave its state unchanged.

    With ``reuse``, a non-differentiable metric returns its last batch value without computing it again.
    """
    update, forward = metric.update, metric.forward

    def batch_value(*args: Any, **kwargs: Any) -> Any:
        last = metric._forward_cache
        is_reusable = reuse and metric.is_differentiable is False and last is not None
        if is_reusable and not any(getattr(value, "requires_grad", False) for value in tree_leaves(last)):
            return last
        state = Snapshot()
        state.add(metric)
        for part in metric.modules():
            if isinstance(skipped := vars(part).get("update"), SkippedUpdate):
                vars(part)["update"] = skipped.original
        try:
            return forward(*args, **kwargs)
        finally:
            state.restore()

    with patched(metric, "forward", batch_value), patched(metric, "update", SkippedUpdate(update)):
        yield


class SkippedUpdate(NamedTuple):
    """Replaces the ``update`` of a frozen metric."""

    original: Callable[..., None]

    def __call__(self, *args: Any, **kwargs: Any) -> None:
        """Do nothing."""


def random_state(module: LightningModule) -> dict[str, Any]:
    """The state of all generators that the module's device can draw from."""
    return _collect_rng_states(include_cuda=on_gpu(module))


def restore_random_state(state: dict[str, Any]) -> None:
    """Inverse of :func:`random_state`."""
    _set_rng_states(state)


def loss_of(output: Any, accumulate: int) -> Tensor | None:
    """The loss to backpropagate, from what ``training_step`` returned; None if it skipped the minibatch."""
    return ClosureResult.from_training_step_output(output, accumulate).closure_loss


def training_loss(module: LightningModule, batch: Any, index: int = 0) -> Tensor | None:
    """What the module's ``training_step`` makes of a minibatch, with or without a ``batch_idx``."""
    takes_index = is_param_in_hook_signature(module.training_step, "batch_idx", min_args=2)
    return loss_of(module.training_step(*(batch, index) if takes_index else (batch,)), 1)


def on_gpu(module: LightningModule) -> bool:
    """Whether the module draws random numbers on a CUDA device."""
    return module.device.type == "cuda"
