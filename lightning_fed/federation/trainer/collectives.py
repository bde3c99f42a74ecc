"""The collective calls that Lightning, torchmetrics and user code make; at sites they keep data inside the site."""

from __future__ import annotations

from pathlib import PosixPath
from pickle import UnpicklingError
from typing import Any, TypeVar

import torch
from torch import Tensor
from typing_extensions import override

from lightning_fed.federation.exchange.ranks import Ranks, decode, encode
from lightning_fed.federation.trainer.reuse import ReusableStrategy

Value = TypeVar("Value")
SCALARS = (str, bool, int, float, type(None))


class FederationCollectives(ReusableStrategy):
    """With ``data="own"``, tensors are reduced and gathered within a site, and decisions are shared by all sites."""

    @override
    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        if (site := self._site_for(group)) is None:
            return super().reduce(tensor, group, reduce_op)
        return tensor if site.world_size == 1 else super().reduce(tensor, site.group, reduce_op)

    @override
    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        if (site := self._site_for(group)) is None:
            return super().all_gather(tensor, group, sync_grads)
        return tensor.unsqueeze(0) if site.world_size == 1 else super().all_gather(tensor, site.group, sync_grads)

    def _site_for(self, group: Any) -> Ranks | None:
        """The site that takes the place of the default process group; None with shared data, or for another group."""
        ranks = self.federation.ranks
        return ranks.site if ranks.are_sites and group in (None, torch.distributed.group.WORLD) else None

    @override
    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        """Fault-tolerant ranks and sites decide alone; those of a process group together."""
        ranks = self.federation.ranks
        if not (ranks.is_elastic or ranks.are_sites):
            return super().reduce_boolean_decision(decision, all)
        decisions = ranks.lockstep.gather_plain(bool(decision))
        return False not in decisions if all else True in decisions

    @override
    def broadcast(self, obj: Value, src: int = 0) -> Value:
        """Only ranks with shared data unpickle an object, and only one that is not a scalar or a string.

        Raises:
            ValueError: at sites, for anything but tensors, paths and plain Python values.
        """
        ranks, has_own_data = self.federation.ranks.lockstep, self.federation.policy.data == "own"
        if ranks.world_size == 1 or not torch.distributed.is_initialized():
            return obj if has_own_data else super().broadcast(obj, src)
        is_source = ranks.global_rank == src
        is_sent = is_source and (has_own_data or type(obj) in SCALARS)
        content = ranks.broadcast_bytes(encode([obj] if is_sent else []), src)
        try:
            with torch.serialization.safe_globals([PosixPath]):
                received = decode(content)
        except UnpicklingError:
            raise ValueError(
                "With data='own', broadcast sends only tensors, paths and plain Python values, because unpickling "
                "other objects could run another site's code. Convert the object to a dict or a list."
            ) from None
        if not (received or has_own_data):
            return super().broadcast(obj, src)
        result: Value = obj if is_source else received[0]
        return result
