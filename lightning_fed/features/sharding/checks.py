"""Finds what FSDP2 would get wrong without an error. The answers stay on the device until the end of a round."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lightning_fed.features.sharding.shards import Sharding
from lightning_fed.fsdp import sharded_parts
from lightning_fed.module_state.checksums import checksum
from lightning_fed.module_state.tensor_subclasses import is_sharded, local_part

OR_WHOLE = "or set shard_client=False"


class Weight(NamedTuple):
    """A sharded parameter, and where FSDP puts its gathered copy."""

    number: int
    parameter: Tensor
    store: dict[str, Any]
    key: str


class ShardChecks:
    """The checks of one sharded module.

    Attributes:
        compares: whether the present steps are checked for writes to weights, which costs a pass over the shards.
    """

    def __init__(self, sharding: Sharding, module: nn.Module) -> None:
        self._sharding = sharding
        self._parameters = {name: parameter for name, parameter in module.named_parameters() if is_sharded(parameter)}
        self._numbers = {id(parameter): number for number, parameter in enumerate(self._parameters.values())}
        self._written = torch.zeros(len(self._numbers), dtype=torch.int64, device=sharding.mesh.device_type)
        self._frozen: dict[int, Tensor] = {}
        self._trace = 0  # a hash of the blocks that were called, and of the parameters that got gradients
        self.compares = True

    @contextmanager
    def watching(self, root: nn.Module) -> Iterator[None]:
        """Inside, each call of a block is noted."""
        parts = sharded_parts(root)
        with ExitStack() as stack:
            for number, part in enumerate(parts):
                hook = partial(self._after_forward, number, [*self._weights_of(part, parts)])
                stack.callback(part.register_forward_hook(hook, prepend=True).remove)
            yield

    def _weights_of(self, part: nn.Module, parts: Sequence[nn.Module]) -> Iterator[Weight]:
        for key, parameter in part._parameters.items():
            if parameter is not None and id(parameter) in self._numbers:
                yield Weight(self._numbers[id(parameter)], parameter, part._parameters, key)
        for child in part.children():
            if child not in parts:
                yield from self._weights_of(child, parts)

    @torch.no_grad()
    def _after_forward(self, number: int, weights: Sequence[Weight], part: nn.Module, *_: Any) -> None:
        self._trace = hash((self._trace, number))
        for weight in weights if self.compares and part.training else ():
            if not is_sharded(gathered := weight.store[weight.key]):
                mine = self._sharding.part_of(gathered)
                self._written[weight.number] |= ((mine != local_part(weight.parameter).to(mine)) & ~mine.isnan()).any()

    def after_backward(self) -> None:
        """Note which parameters have gradients."""
        self._trace = hash((self._trace, *(parameter.grad is None for parameter in self._parameters.values())))
        warn_of_lost_hooks([name for name, parameter in self._parameters.items() if parameter._backward_hooks])

    def start_round(self) -> None:
        """Remember the parameters that are not trained."""
        parameters = enumerate(self._parameters.values())
        self._frozen = {number: checksum(local_part(p)) for number, p in parameters if not p.requires_grad}

    def check(self, *, ends_round: bool = False) -> None:
        """Raise a ValueError on all ranks of the client for what was found; a collective call."""
        parameters, changed = [*self._parameters.values()], torch.zeros_like(self._written)
        for number, before in self._frozen.items() if ends_round else ():
            changed[number] = checksum(local_part(parameters[number])) != before
        found = torch.cat([changed.new_tensor([self._trace, ~self._trace]), self._written, changed])
        most, least, *flags = self._sharding.reduce(found, dist.ReduceOp.MAX).tolist()
        if most != ~least:
            raise ValueError(
                "The ranks of a sharded client have used different layers in one step, so FSDP has mixed up their "
                f"weights or gradients. Use the same layers for every minibatch of a client, {OR_WHOLE}."
            )
        for name, is_written, is_changed in zip(self._parameters, flags, flags[len(parameters) :]):
            if is_written:
                raise ValueError(
                    f"A step has written {name!r}, as Embedding(max_norm=...) does, but FSDP discards the gathered "
                    f"weights. Write it in the module's on_train_batch_end instead, {OR_WHOLE}."
                )
            if is_changed:
                raise ValueError(
                    f"{name!r} has requires_grad=False, but training has changed it, and sharded clients keep only "
                    f"trainable parameters apart. Register it as a buffer, {OR_WHOLE}."
                )


def warn_of_lost_hooks(names: Sequence[str]) -> None:
    if names:
        warnings.warn(
            f"A gradient hook on {names[0]!r} is never called, because FSDP backpropagates into a gathered copy. "
            f"Change the gradient in on_before_optimizer_step, {OR_WHOLE}.",
            stacklevel=1,
        )
