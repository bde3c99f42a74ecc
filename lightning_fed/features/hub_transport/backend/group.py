"""A ``torch.distributed`` backend whose messages go through the hub.

Ranks send to each other without intermediate ranks, so a small collective takes one trip through the hub. Reductions
run in rank order, so their results are reproducible and the same on all ranks.
"""

from __future__ import annotations

import itertools
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_fed.features.hub_transport.backend.collectives import Collective
from lightning_fed.features.hub_transport.backend.router import Router
from lightning_fed.federation.exchange.process_groups import MessageGroup
from lightning_fed.federation.exchange.single_rank_group import completed, leaves
from lightning_fed.federation.exchange.waiting import message_kind

BACKEND = "hub"


class PendingWork(dist.Work):
    """An operation that ``finish`` completes; that blocks until ``is_ready``."""

    def __init__(self, finish: Callable[[], object], is_ready: Callable[[], bool]) -> None:
        super().__init__()
        self._finish, self._is_ready, self._is_done = finish, is_ready, False

    def wait(self, timeout: timedelta | None = None) -> bool:
        if not self._is_done:
            self._finish()
            self._is_done = True
        return True

    def is_completed(self) -> bool:
        return self._is_done or (self._is_ready() and self.wait())


def _operation(kind: str, function: Callable[..., None], arity: int) -> Any:
    """Adapt a method of :class:`Collective` to torch, which passes ``arity`` tensors or lists, and then options."""

    def method(group: HubGroup, *arguments: Any, opts: Any = None) -> dist.Work:
        tensors, options = [*map(leaves, arguments[:arity])], (*arguments, opts)[arity]
        collective = group.collective(kind)
        collective.root = getattr(options, "rootRank", 0)
        collective.reduction = options.reduceOp.op.name if hasattr(options, "reduceOp") else "SUM"
        if not getattr(options, "asyncOp", True) or not all(tensor.is_cpu for tensor in leaves(tensors)):
            with torch.inference_mode():
                function(collective, *tensors)
            return completed(leaves(tensors[:1]))
        future: Future[None] = Future()

        def run() -> None:
            try:
                with torch.inference_mode():  # in which any tensor may be written
                    function(collective, *tensors)
                future.set_result(None)
            except Exception as error:
                future.set_exception(error)

        threading.Thread(target=run, name="hub collective", daemon=True).start()
        return PendingWork(future.result, future.done)

    return method


class HubGroup(MessageGroup):
    """A group of any ranks. Some collectives have several names, which depend on the version of torch."""

    supports_coalescing = False

    def __init__(self, options: Any, router: Router | None) -> None:
        initialize: Any = super().__init__  # torch's stubs lack the constructor for subclasses
        initialize(options.group_rank, options.group_size)
        self._is_default = router is not None
        if router is None:
            default = hub_group()
            assert default is not None
            router = default.router
        self.router: Router = router
        self._name, self._timeout = options.group_id, options.timeout.total_seconds()
        self._ranks: Sequence[int] = options.global_ranks_in_group or range(options.group_size)
        self._counters: dict[str, Iterator[int]] = defaultdict(itertools.count)

    allreduce = _operation("sum", Collective.all_reduce, 1)
    reduce = allreduce_coalesced = allreduce
    barrier = _operation("barrier", Collective.barrier, 0)
    broadcast = _operation("broadcast", Collective.broadcast, 1)
    allgather = all_gather_single = _allgather_base = _operation("gather", Collective.all_gather, 2)
    gather = _operation("gather", Collective.gather, 2)
    scatter = _operation("scatter", Collective.scatter, 2)
    alltoall = _operation("scatter", Collective.all_to_all, 2)
    reduce_scatter = reduce_scatter_single = _reduce_scatter_base = _operation("sum", Collective.reduce_scatter, 2)

    def send(self, tensors: list[Tensor], dstRank: int, tag: int) -> dist.Work:
        self.collective("tensor", f"{self.rank()}>{dstRank}:{tag}").send(tensors[0], [dstRank])
        return completed([])

    def recv(self, tensors: list[Tensor], srcRank: int, tag: int) -> dist.Work:
        transfer = self.collective("tensor", f"{srcRank}>{self.rank()}:{tag}")
        return PendingWork(lambda: transfer.receive_into({srcRank: tensors[0]}), lambda: transfer.arrives([srcRank], 0))

    def collective(self, kind: str, sequence: str = "") -> Collective:
        """The next operation of a sequence, which all its ranks must begin in the same order."""
        key = f"{self._name}/{sequence}/{next(self._counters[sequence])}"
        timeout = self.router.timeout if self._is_default else self._timeout
        return Collective(self.router, self._ranks, key, message_kind.get() or kind, timeout)

    def gather_bytes(self, content: bytes) -> list[bytes]:
        return self.collective("control").gather_bytes(content)

    def all_send(self, content: bytes, seconds: float) -> bool:
        with suppress(ConnectionError):
            return self.collective("control", "failed").all_send(content, seconds)
        return False

    def shutdown(self) -> None:
        if self._is_default:
            self.router.close()

    abort = shutdown

    def getBackendName(self) -> str:
        return BACKEND

    def _get_backend(self, device: torch.device) -> Any:
        return self  # `batch_isend_irecv` asks it for `supports_coalescing`

    @property
    def group_name(self) -> Any:
        return self._name


def init_hub_group(router: Router, store: dist.Store) -> None:
    """Create the default process group. The store is the site's own, for gloo and NCCL groups within it."""
    if BACKEND not in dist.Backend.backend_list:
        dist.Backend.register_backend(BACKEND, HubGroup, extended_api=True, devices=["cpu", "cuda"])
    dist.init_process_group(BACKEND, store=store, rank=router.rank, world_size=len(router.site_of), pg_options=router)


def hub_group(group: dist.ProcessGroup | None = None) -> HubGroup | None:
    """A group, by default that of all ranks, if it is of this backend."""
    group = dist.group.WORLD if group is None else group
    return group if isinstance(group, HubGroup) else None
