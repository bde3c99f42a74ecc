"""This rank's part of a client that FSDP2 shards over several ranks, each parameter along its first dimension."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh

from lightning_fed._lightning.patches import Patch
from lightning_fed.autocast_copies import FreeAutocastCopies
from lightning_fed.features.sharding.rows import ShardedRows
from lightning_fed.federation.clients.rows import Rows
from lightning_fed.federation.clients.unsharded import Shape, Unsharded
from lightning_fed.federation.exchange.process_groups import own_subgroup
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.fsdp import sharded_parts


class StepRoot(nn.Module):
    """The FSDP root around a module: its parameters outside of blocks are gathered for a whole step."""

    def __init__(self, module: nn.Module) -> None:
        super().__init__()
        self.module = module

    def forward(self, step: Callable[[], Any]) -> Any:
        return step()


class Sharding(Unsharded):
    """The ranks of one client.

    Attributes:
        mesh: of these ranks.
        root: what is sharded: a :class:`StepRoot`, or the module if it shards itself; None before and after a run.
        checks: the ``ShardChecks`` of that root.
        uses_autocast: whether the steps run in mixed precision.
    """

    def __init__(self, mesh: DeviceMesh) -> None:
        self.mesh = mesh
        self.index, self.size = mesh.get_local_rank(), mesh.size()
        self.root: nn.Module | None = None
        self.checks: Any = None
        self.uses_autocast = self._is_running = False

    def rows(self, *args: Any, **kwargs: Any) -> Rows:
        return ShardedRows(self.mesh.mesh.tolist(), self.reshard, *args, **kwargs)

    def pending_weight(self, weight: float) -> float:
        return float(weight > 0)  # the loss was weighted

    def run(self, step: Callable[[], Any]) -> Any:
        """Run a step of the module."""
        if self._is_running:
            return step()
        with Patch(self, "_is_running", True), FreeAutocastCopies() if self.uses_autocast else nullcontext():
            output = self.root(step) if isinstance(self.root, StepRoot) else step()
        if output is None or not torch.is_grad_enabled():  # no backward pass follows
            self.reshard()
        return output

    def reshard(self) -> None:
        """Free gathered weights, which would not see changes of the shards."""
        for part in sharded_parts(self.root) if self.root is not None else ():
            part.reshard()

    def reduce(self, tensor: Tensor, operation: Any = dist.ReduceOp.SUM) -> Tensor:
        """The sum, or another reduction, over the client's ranks."""
        total = tensor.to(self.mesh.device_type, copy=True)
        dist.all_reduce(total, operation, group=self.mesh.get_group())
        return total.to(tensor.device)

    # ------------------------------------------------------------------------------------------------ parts and wholes

    def on_host(self) -> Sharding:
        """The same ranks, for DTensors that stay in host memory and never communicate."""
        return Sharding(type(self.mesh).from_group(self.mesh.get_group(), "cpu"))

    def local_shape(self, shape: Shape) -> torch.Size:
        """As ``torch.chunk`` divides: the last ranks may have fewer entries, or none."""
        return self.part_of(torch.empty(shape, device="meta")).shape

    def part_of(self, whole: Tensor, dim: int = 0) -> Tensor:
        """A view of this rank's shard."""
        step = -(-whole.shape[dim] // self.size)
        start = min(self.index * step, whole.shape[dim])
        return whole.narrow(dim, start, min(step, whole.shape[dim] - start))

    def part_of_rows(self, rows: Tensor, shapes: Sequence[Shape]) -> Tensor:
        """This rank's part of rows ``[..., P]`` of whole parameters."""
        lead = rows.dim() - 1
        wholes = rows.split([*map(math.prod, shapes)], dim=lead)
        parts = [self.part_of(whole.unflatten(lead, shape), lead) for whole, shape in zip(wholes, shapes)]
        return torch.cat([part.flatten(lead) for part in parts], dim=lead)

    def distributed(self, part: Tensor, shape: Shape) -> Tensor:
        """The DTensor of which this rank has ``part``, which is moved to the device of the mesh."""
        from torch.distributed.tensor import DTensor, Shard

        stride = torch.empty(shape, device="meta").stride()
        return DTensor.from_local(part, self.mesh, [Shard(0)], shape=torch.Size(shape), stride=stride)

    def layers_of(self, row: Tensor, shapes: Sequence[Shape]) -> list[Tensor]:
        """The DTensors that this rank's part of a row belongs to."""
        local = [*map(self.local_shape, shapes)]
        parts = row.split([shape.numel() for shape in local])
        return [self.distributed(part.view(mine), shape) for part, mine, shape in zip(parts, local, shapes)]


def client_mesh(layout: Layout, device: torch.device, timeout: timedelta | None) -> DeviceMesh:
    """The groups of :func:`federation_groups` as a mesh with ``ModelParallelStrategy``'s dimensions; collective."""
    ranks = torch.arange(layout.num_ranks).view(layout.num_hosts, -1, 1)
    groups = [own_subgroup(ranks.movedim(dim, -1).flatten(0, 1).tolist(), timeout) for dim in range(3)]
    return DeviceMesh.from_group(
        groups, device.type, ranks, mesh_dim_names=("client", "data_parallel", "tensor_parallel")
    )


def sharding_of(federation: Federation) -> Sharding:
    assert isinstance(federation.sharding, Sharding)
    return federation.sharding
