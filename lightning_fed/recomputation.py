"""Lets strategies and monitors change or differentiate a forward pass that uses ``torch.utils.checkpoint``."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any

import torch
from torch.utils import checkpoint
from torch.utils._pytree import tree_map_only

from lightning_fed._lightning import _collect_rng_states, _set_rng_states, isolate_rng
from lightning_fed._lightning.patches import Patch, Patches


@contextmanager
def also_when_recomputed[T](change: Callable[[], AbstractContextManager[T]]) -> Iterator[T]:
    """Enter a context now, and again for each non-reentrant checkpoint of the block that is recomputed later."""
    is_active = True

    def create_frame(create: Callable[..., Any], recompute: Callable[..., None], *args: Any, **kwargs: Any) -> Any:
        state = _collect_rng_states(include_cuda=False)  # torch restores only its own generators

        def recompute_changed(*inputs: Any) -> None:
            with nullcontext() if is_active else change(), isolate_rng(include_cuda=False):
                _set_rng_states(state)
                recompute(*inputs)

        return create(recompute_changed, *args, **kwargs)

    try:
        with Patches() as patches, change() as value:
            patches.wrap(checkpoint, "_CheckpointFrame", create_frame)
            yield value
    finally:
        is_active = False


def non_reentrant() -> AbstractContextManager[None]:
    """Convert reentrant checkpoints, which rule out ``autograd.grad`` and free the graph of computed weights."""

    def convert(apply: Callable[..., Any], function: Callable[..., Any], preserves_rng: bool, *args: Any) -> Any:
        if needs_gradient(args) and torch._C._autograd._saved_tensors_hooks_is_enabled():  # type: ignore[attr-defined]
            with checkpoint.set_checkpoint_early_stop(False):  # a reentrant one repeats all side effects
                return checkpoint.checkpoint(function, *args, use_reentrant=False, preserve_rng_state=preserves_rng)
        return apply(function, preserves_rng, *args)

    return also_when_recomputed(partial(wrapping_reentrant, convert))  # checkpoints can be nested


def recomputed_at_once(latest: Callable[[], object]) -> AbstractContextManager[None]:
    """Give a graph to a reentrant checkpoint's activations if its first pass, which has none, changes ``latest()``.

    For the last layers that costs little memory, since the backward pass would begin by recomputing them.
    """

    def run(apply: Callable[..., Any], function: Callable[..., Any], preserves_rng: bool, *args: Any) -> Any:
        before, state = latest(), _collect_rng_states(include_cuda=torch.cuda.is_initialized())
        output = apply(function, preserves_rng, *args)
        if latest() == before or not torch.is_grad_enabled():
            return output
        _set_rng_states(state)
        torch.clear_autocast_cache()  # its copies of the weights have no graph
        return without_checkpoint(function, *args)

    return wrapping_reentrant(run)


def after_frozen_layers() -> AbstractContextManager[None]:
    """Run a segment directly if no input requires a gradient: a reentrant checkpoint would give its weights none."""

    def run(apply: Callable[..., Any], function: Callable[..., Any], preserves_rng: bool, *args: Any) -> Any:
        if torch.is_grad_enabled() and not (needs_gradient(args) or torch._C._are_functorch_transforms_active()):
            with suppress(RuntimeError):  # it may not be differentiable; torch then warns of the missing gradients
                return without_checkpoint(function, *args)
        return apply(function, preserves_rng, *args)

    return wrapping_reentrant(run)


def needs_gradient(args: tuple[Any, ...]) -> bool:
    return torch.is_grad_enabled() and any(torch.is_tensor(each) and each.requires_grad for each in args)


def without_checkpoint(function: Callable[..., Any], *args: Any) -> Any:
    """Call a segment. Like a reentrant checkpoint's output, the result may be changed in place."""
    return tree_map_only(torch.Tensor, torch.clone, function(*args))


def wrapping_reentrant(wrapper: Callable[..., Any]) -> Patch:
    return Patch(checkpoint.CheckpointFunction, "apply", partial(wrapper, checkpoint.CheckpointFunction.apply))
