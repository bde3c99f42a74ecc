"""The process groups of a federation, created according to NCCL's rules."""

from __future__ import annotations

from datetime import timedelta
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from lightning_fed.federation.plan.layout import Layout

FOREVER = timedelta(days=3650)

# Each NCCL communicator holds GPU memory, so all Trainers of a process share their subgroups. Keyed by the default
# group, with which `destroy_process_group` destroys them.
subgroups: WeakKeyDictionary[dist.ProcessGroup, dict[object, dist.ProcessGroup]] = WeakKeyDictionary()


class MessageGroup(dist.ProcessGroup):
    """A group of a backend that sends bytes from host memory, and whose ranks have no common store."""

    def gather_bytes(self, content: bytes) -> list[bytes]:
        raise NotImplementedError

    def all_send(self, content: bytes, seconds: float) -> bool:
        """After a failure: whether all ranks send the same content in time."""
        raise NotImplementedError


def message_group(group: dist.ProcessGroup | None = None) -> MessageGroup | None:
    """A group, by default that of all ranks, if it is of such a backend."""
    group = dist.group.WORLD if group is None else group
    return group if isinstance(group, MessageGroup) else None


def communication_device(device: torch.device, group: dist.ProcessGroup | None = None) -> torch.device:
    """The device on which a rank that trains on ``device`` passes tensors to the group's backend."""
    if message_group(group) is not None:
        return torch.device("cpu")
    backend = str(dist.get_backend(group))
    if backend == dist.Backend.UNDEFINED:  # init_process_group was called without a backend
        backend = dist.get_backend_config(group)
    uses_gloo = backend == "gloo" or f"{device.type}:gloo" in backend
    return torch.device("cpu") if uses_gloo else device  # gloo has no point-to-point operations for GPU tensors


def federation_groups(
    layout: Layout, device: torch.device, timeout: timedelta | None
) -> tuple[dist.ProcessGroup, dist.ProcessGroup | None]:
    """This rank's group across hosts, and its group within the host (None with one rank per client); collective."""
    ranks, size = list(range(layout.num_ranks)), layout.ranks_per_client
    hosts, replicas = default_group(), None
    if size > 1:
        hosts = own_subgroup([ranks[replica::size] for replica in range(size)], timeout)
        replicas = own_subgroup([ranks[first : first + size] for first in ranks[::size]], timeout)
    # The first operation on an NCCL group must involve all its ranks. Gossip may involve only some of them.
    dist.all_reduce(torch.zeros(1, device=communication_device(device, hosts)), group=hosts)
    return hosts, replicas


def background_group(group: dist.ProcessGroup, timeout: timedelta | None) -> dist.ProcessGroup:
    """A second group of the same ranks, for transfers that overlap with other collectives; collective on ``group``.

    It always uses gloo. An asynchronous NCCL operation must be awaited before another NCCL group is used, and
    logging, validation and checkpoints use the default group meanwhile.
    """
    ranks = dist.get_process_group_ranks(group)
    known, key = subgroups.setdefault(default_group(), {}), ("background", *ranks, timeout)
    if key not in known:
        created = dist.new_group(ranks, timeout=timeout, backend="gloo", use_local_synchronization=True)
        assert isinstance(created, dist.ProcessGroup)
        known[key] = created
    return known[key]


def destroy_groups() -> None:
    """Shut down all process groups, if any are left."""
    if dist.is_initialized():
        dist.destroy_process_group()


def own_subgroup(
    partition: list[list[int]], timeout: timedelta | None, backend: str | None = None, purpose: str = ""
) -> dist.ProcessGroup:
    """Create one group per part and return this rank's.

    Every rank creates every group, in the same order: Lightning binds the default group to a device, so NCCL splits
    its communicator, which is collective. Subgroups inherit that device, but not the timeout.
    """
    known, key = subgroups.setdefault(default_group(), {}), (purpose, *map(tuple, partition), timeout)
    if key not in known:
        groups = [dist.new_group(ranks, timeout=timeout, backend=backend) for ranks in partition]
        known[key] = next(group for group in groups if isinstance(group, dist.ProcessGroup))
    return known[key]


def default_group() -> dist.ProcessGroup:
    assert dist.group.WORLD is not None
    return dist.group.WORLD
