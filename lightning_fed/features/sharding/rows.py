"""Rows of the local shards of FSDP2 parameters."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_fed.federation.clients.rows import Rows, Shown
from lightning_fed.module_state.tensor_subclasses import is_sharded, local_part


class ShardedRows(Rows):
    """Binding copies a row into the shards and back, because FSDP gathers from the memory that it has allocated.

    The shards are the newer side, unless the bound vector's version counter shows a write since the last copy.

    Raises:
        ValueError: if a parameter is not sharded over the client's ranks, or their dtypes differ.
    """

    def __init__(
        self, ranks: list[int], reshard: Callable[[], None], tensors: Sequence[Tensor], *args: Any, **kwargs: Any
    ) -> None:
        self._ranks, self._reshard = ranks, reshard
        self._version: int | None = None  # of the bound vector, while the shards stand for it
        self.follow(tensors, kwargs["names"])
        super().__init__([*map(local_part, tensors)], *args, **kwargs)
        self.tensors = list(tensors)

    def follow_module(self, named: Mapping[str, Tensor]) -> None:
        if all(name in named for name in self.names):
            self.follow([named[name] for name in self.names], self.names)

    def follow(self, tensors: Sequence[Tensor], names: Sequence[str]) -> None:
        """Take the parameters of a module that was sharded, possibly anew."""
        ranks = self._ranks
        parameter: Any
        for name, parameter in zip(names, tensors):
            is_ours = is_sharded(parameter) and parameter.device_mesh.mesh.tolist() == ranks
            if not is_ours or not parameter.placements[0].is_shard(0):
                raise ValueError(
                    f"{name!r} is not sharded along its first dimension over the client's ranks {ranks}. Create all "
                    "parameters before configure_optimizers, and in configure_model call fully_shard(..., "
                    "mesh=self.device_mesh['data_parallel']) for all of them or for none."
                )
            if parameter.dtype != tensors[0].dtype:
                raise ValueError(
                    f"{name!r} is {parameter.dtype} and {names[0]!r} is {tensors[0].dtype}, but shard_client=True "
                    "needs trainable parameters of one dtype. Convert them."
                )
        vars(self).setdefault("tensors", [])[:] = tensors  # the list is shared

    @property
    def bound(self) -> Tensor:
        self.take_over()
        return self._bound

    def has_replaced_storage(self) -> bool:
        return False

    def gather(self) -> Tensor:
        return torch.cat([local_part(tensor).detach().reshape(-1) for tensor in self.tensors])

    def _show(self, numbers: Tensor, shown: Shown) -> None:
        self.take_over()
        self._bound, self._shown, self._version = numbers, shown, -1
        self.sync()

    @torch.no_grad()
    def sync(self) -> None:
        if self._version is not None and self._version != self._bound._version:
            self._reshard()
            torch._foreach_copy_([*map(local_part, self.tensors)], [*self._shown.views])
            self._version = self._bound._version

    @torch.no_grad()
    def take_over(self) -> None:
        if self._version is not None and self._version == self._bound._version:
            torch._foreach_copy_([*self._shown.views], [*map(local_part, self.tensors)])
            self._version = self._bound._version
        self.sync()

    def _store(self) -> None:
        self.take_over()
        super()._store()

    def give_back(self) -> None:
        self.take_over()
        if self._bound._base is not None:  # a row; hooks may go on writing into the consensus model
            self._version = None
        super().give_back()

    def release(self) -> None:
        self.give_back()
        self._version = None
