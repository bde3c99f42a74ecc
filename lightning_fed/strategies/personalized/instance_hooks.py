"""Makes a module use FedIns's pool: a first, unadapted pass finds each instance's query, and a second one is adapted.

Shapes: B = instances, M = sets in the pool.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial, update_wrapper
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from lightning_fed._lightning import LightningModule
from lightning_fed.second_pass import copy_if_plain, restored_modes, unlogged
from lightning_fed.strategies.personalized.head import HeadReached

STEPS = ("training_step", "validation_step", "test_step", "predict_step")


@dataclass
class Call:
    """A running call of a ``forward`` or a step, and what its instances have chosen ``[B, M]``."""

    repeat: Callable[[], Any]
    shares: Tensor | None = None
    has_logits: bool = False


class InstanceHooks:
    """The hooks of a module with a pool. They survive copying and pickling of the module.

    The first pass repeats the innermost running call among the module's steps, its ``forward``, and the ``forward`` of
    the smallest submodule that contains all adapted layers and the head.

    Args:
        module: the user's.
        head: its classifier.
        pool: an :class:`~lightning_fed.strategies.personalized.instance_pool.InstancePool`.
        dims: the dimension of each adapted layer's channels, by name.
    """

    _adapted: set[str] | None = None

    def __init__(self, module: nn.Module, head: nn.Module, pool: Any, dims: Mapping[str, int]) -> None:
        self._module, self._head, self._pool = module, head, pool
        self._calls: list[Call] = []
        self._is_querying = False
        self._cosines: list[Tensor] | None = None
        for name, dim in dims.items():
            layer = module.get_submodule(name)
            layer.register_forward_pre_hook(self._before_layer)
            layer.register_forward_hook(partial(self._after_layer, name, dim))
        head.register_forward_pre_hook(self._before_head, prepend=True, with_kwargs=True)
        head.register_forward_hook(self._after_head, prepend=True, with_kwargs=True)
        inside = {head, *map(module.get_submodule, dims)}
        *_, network = (part for part in module.modules() if inside <= {*part.modules()})
        for owner, name in {(network, "forward"), *((module, name) for name in ("forward", *STEPS))}:
            default = getattr(LightningModule if name in STEPS else nn.Module, name)
            if getattr(type(owner), name, default) is not default:
                method = getattr(owner, name)
                vars(owner)[name] = update_wrapper(partial(self._call, method), method)

    @contextmanager
    def recording(self, adapted: set[str]) -> Iterator[list[Tensor]]:
        """Collect, for each trained pass, the instances' sums of cosines with their keys ``[B]``.

        Args:
            adapted: receives the names of the adapted layers that run.
        """
        self._cosines, self._adapted = [], adapted
        try:
            yield self._cosines
        finally:
            self._cosines = self._adapted = None

    def _call(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._is_querying:
            return method(*args, **kwargs)
        copies, named_copies = tree_map_only(Tensor, copy_if_plain, (args, kwargs))  # it may change its inputs in place
        self._calls.append(Call(partial(method, *copies, **named_copies)))
        try:
            return method(*args, **kwargs)
        finally:
            self._calls.pop()

    def _shares(self) -> Tensor:
        if not self._calls:
            raise ValueError(
                "A layer that FedIns adapts was called outside the module's forward and steps, where its instances "
                "are unknown. Call the whole network, without activation checkpointing."
            )
        call = self._calls[-1]
        if call.shares is None:
            call.shares, cosines = self._pool.choose(self._queries(call))
            if self._cosines is not None and torch.is_grad_enabled():
                self._cosines.append(cosines)
        return call.shares

    def _queries(self, call: Call) -> Tensor:
        """The head's input in the frozen, unadapted network, in evaluation mode."""
        module, found = self._module, []
        with ExitStack() as stack:
            for context in (torch.no_grad(), restored_modes(module)):
                stack.enter_context(context)
            if isinstance(module, LightningModule):
                stack.enter_context(unlogged(module))
            stack.callback(setattr, self, "_is_querying", False)
            self._is_querying = True
            module.eval()
            try:
                call.repeat()
            except HeadReached as reached:
                found = [*reached.args]
        if not found or found[0].dim() != 2:
            got = f"features of shape {list(found[0].shape)}" if found else "no input"
            raise ValueError(f"FedIns needs one feature vector per instance, but the head got {got}. Set head=.")
        queries: Tensor = found[0]
        return queries

    def _before_layer(self, layer: nn.Module, args: tuple[Any, ...]) -> None:
        if not self._is_querying:
            self._shares()  # before BatchNorm updates its statistics

    def _after_layer(self, name: str, dim: int, layer: nn.Module, args: tuple[Any, ...], output: Tensor) -> Tensor:
        if self._is_querying:
            return output
        if self._adapted is not None:
            self._adapted.add(name)
        scale, shift = self._pool.scale_and_shift(name, self._shares())
        if output.dim() < 2 or (len(output), output.shape[dim]) != scale.shape:
            raise ValueError(
                f"FedIns needs instances in the first dimension, but {name!r} returned {list(output.shape)} for "
                f"{len(scale)} instances and {scale.shape[1]} channels. Leave this layer out with layers=."
            )
        shape = [len(scale), *[1] * (output.dim() - 1)]
        shape[dim] = -1
        return (output * scale.view(shape) + shift.view(shape)).to(output.dtype)

    def _before_head(self, head: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if self._is_querying:
            raise HeadReached(*args, *kwargs.values())

    def _after_head(self, head: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], output: Tensor) -> Tensor:
        shares, call = self._shares(), self._calls[-1]
        if call.has_logits:
            raise ValueError(
                "The head was called twice in one forward or step, but FedIns finds the queries of only one pass. Put "
                "a single pass into forward, and call that twice."
            )
        call.has_logits = True
        logits: Tensor = self._pool.logits((*args, *kwargs.values())[0], shares)
        return logits
