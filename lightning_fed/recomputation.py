"""Applies a strategy's changes to a forward pass also when ``torch.utils.checkpoint`` repeats it after the step."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, TypeVar

import torch
from torch.utils import checkpoint

from lightning_fed._lightning import _collect_rng_states, _set_rng_states
from lightning_fed._lightning.patches import Patches

T = TypeVar("T")


@contextmanager
def also_when_recomputed(change: Callable[[], AbstractContextManager[T]]) -> Iterator[T]:
    """Enter a context now, and again for each non-reentrant checkpoint of the block that is recomputed later."""
    is_active = True

    def create_frame(create: Callable[..., Any], recompute: Callable[..., None], *args: Any, **kwargs: Any) -> Any:
        def recompute_changed(*inputs: Any) -> None:
            with nullcontext() if is_active else change():
                recompute(*inputs)

        return create(recompute_changed, *args, **kwargs)

    try:
        with Patches() as patches, change() as value:
            patches.wrap(checkpoint, "_CheckpointFrame", create_frame)
            yield value
    finally:
        is_active = False


@contextmanager
def non_reentrant() -> Iterator[None]:
    """Convert reentrant checkpoints, whose nested backward passes would free the graph of computed weights."""

    def convert(apply: Callable[..., Any], function: Callable[..., Any], preserves_rng: bool, *args: Any) -> Any:
        is_recomputed = torch.is_grad_enabled() and any(torch.is_tensor(each) and each.requires_grad for each in args)
        if is_recomputed and torch._C._autograd._saved_tensors_hooks_is_enabled():
            return checkpoint.checkpoint(function, *args, use_reentrant=False, preserve_rng_state=preserves_rng)
        return apply(function, preserves_rng, *args)

    with Patches() as patches:
        patches.wrap(checkpoint.CheckpointFunction, "apply", convert)
        yield


@contextmanager
def recomputed_at_once(latest: Callable[[], object]) -> Iterator[None]:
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
        return function(*args)

    with Patches() as patches:
        patches.wrap(checkpoint.CheckpointFunction, "apply", run)
        yield
