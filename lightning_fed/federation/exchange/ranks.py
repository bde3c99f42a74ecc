"""The processes of a run: which one this is, and how numbers, texts and logs of all of them come together."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from io import BytesIO
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torchmetrics import Metric

from lightning_fed._lightning.patches import Patch
from lightning_fed.federation.clients.logs import ClientLogs, LogEntry, Logs
from lightning_fed.federation.exchange.process_groups import FOREVER, communication_device, message_group
from lightning_fed.federation.exchange.waiting import blocked, sending

SHORT_TEXT = 2048  # bytes
# Where torch has this name, its older one warns.
all_gather_single: Callable[..., Any] = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor


class Ranks:
    """The ranks of a federation without fault tolerance, or one alone.

    Args:
        global_rank: this one's number.
        world_size: how many there are.
        device: on which this one trains.
        replicas: the ranks that train one client with this one; None if a client has one rank.
        group: the process group of these ranks; by default that of all.
        relay: a gloo group of these ranks, in which :meth:`of_first` waits without a timeout.

    Attributes:
        is_elastic: whether the others go on if a rank fails.
        are_sites: whether the ranks belong to sites, which share neither data nor personalized state.
        is_seeded_alike: all have called ``seed_everything`` with the same seed.
        peers: with fault tolerance, the ``Peers`` of a fit; None on a site's further ranks.
        has_met_peers: such a fit has started.
        site_of: the site of each rank, if sites have their own data; else empty.
        machine_of: for each rank, the first rank of its node and site, with which it shares a disk.
    """

    is_elastic = are_sites = is_seeded_alike = has_met_peers = False
    peers: Any = None

    def __init__(
        self,
        global_rank: int = 0,
        world_size: int = 1,
        device: torch.device = torch.device("cpu"),  # noqa: B008
        replicas: dist.ProcessGroup | None = None,
        *,
        group: dist.ProcessGroup | None = None,
        relay: dist.ProcessGroup | None = None,
    ) -> None:
        self.global_rank = global_rank
        self.world_size = world_size
        self.device = device
        self.replicas = replicas
        self.group = group
        self.relay = relay
        self.site_of: Sequence[int] = ()
        self.machine_of: Sequence[int] = [0] * world_size
        self._site: Ranks | None = None

    @property
    def site(self) -> Ranks:
        """The ranks that evaluate the same data together: those of this site, or all if the data is shared."""
        return self._site or self

    @property
    def of_client(self) -> Ranks:
        """The ranks that train this rank's clients together."""
        if (group := self.replicas) is None:
            return Ranks(device=self.device)
        return Ranks(dist.get_rank(group), dist.get_world_size(group), self.device, group=group)

    @property
    def lockstep(self) -> Ranks:
        """The ranks that take part in this rank's collective calls."""
        return self

    def name(self, rank: int) -> str:
        """What messages call a rank."""
        return f"rank {rank}"

    @property
    def host_name(self) -> str:
        return self.name(self.global_rank)

    @staticmethod
    def describe(error: BaseException) -> str:
        """What other ranks learn of an error."""
        return f"{type(error).__name__}: {error}"

    def refuse(self, why: str) -> NoReturn:
        """Raise a ValueError that all ranks must get."""
        raise ValueError(why)

    @property
    def is_global_zero(self) -> bool:
        """Whether this rank logs, validates and writes checkpoints for all."""
        return self.global_rank == 0

    def gather_plain(self, value: Any) -> list[Any]:
        """The values of all ranks, in rank order; of an elastic federation this rank's alone.

        Args:
            value: what JSON can hold, so that nothing that comes from another rank is ever unpickled.
        """
        if self.world_size == 1:
            return [value]
        return [json.loads(text) for text in self._gather_bytes(json.dumps(value).encode())]

    def first_entered(self, topic: str, value: Any) -> dict[str, Any]:
        """With fault tolerance, the value that some peer has entered first, by that peer's name; else nothing."""
        return {}

    def gather_sites(self, name: str, value: Any) -> dict[int, Any]:
        """The value of each site's first rank, by site; collective. ``name`` tells such calls apart."""
        with sending(name):
            values = self.gather_plain(value if self.site.global_rank == 0 else None)
        return {site: values[self.site_of.index(site)] for site in sorted({*self.site_of})}

    @blocked()
    @sending("control")
    def broadcast_bytes(self, content: bytes, source: int = 0) -> bytes:
        """The bytes of one rank; collective."""
        device, is_source = communication_device(self.device, self.group), self.global_rank == source
        sender = source if self.group is None else dist.get_global_rank(self.group, source)
        size = torch.tensor([len(content)], device=device)
        dist.broadcast(size, sender, group=self.group)
        message = torch.frombuffer(bytearray(content if is_source else int(size)), dtype=torch.uint8).to(device)
        dist.broadcast(message, sender, group=self.group)
        return content if is_source else message.cpu().numpy().tobytes()

    def of_first[Result](self, function: Callable[[], Result]) -> Result:
        """Call a function on the first rank only; the others get its tensors and plain values, on the CPU.

        Raises:
            RuntimeError: on the other ranks, if the function has failed.
        """
        if self.world_size == 1:
            return function()
        if self.global_rank > 0:
            failure, received = decode(self._from_first(b""))
            if failure:
                raise RuntimeError(f"The first rank of this site has failed. {failure}")
            result: Result = received
            return result
        try:
            result = function()
        except Exception as error:
            self._from_first(encode((f"{type(error).__name__}: {error}", None)))
            raise
        self._from_first(encode(("", result)))
        return result

    @blocked()
    def _from_first(self, content: bytes) -> bytes:
        """The first rank's bytes. At a site that rank enforces the timeouts, and gloo raises if its process ends."""
        if self.relay is None:
            return self.broadcast_bytes(content)
        ready = torch.zeros(1, device="cpu")
        if self.global_rank == 0:
            for rank in range(1, self.world_size):
                self.relay.send([ready], rank, 0).wait()
        else:
            self.relay.recv([ready], 0, 0).wait(FOREVER)
        return Ranks(self.global_rank, self.world_size, group=self.relay).broadcast_bytes(content)

    @sending("client state")
    def gather_files(self, contents: dict[str, Any]) -> dict[str, Any]:
        """What all ranks would write into files, by their names; of an elastic federation this rank's alone.

        Args:
            contents: of files of plain values and tensors, which are loaded without running code.
        """
        if self.world_size == 1:
            return contents
        files: dict[str, Any] = {}
        for content in self._gather_bytes(encode(contents)):
            files |= decode(content)
        return files

    def gather_logs(self, logs: Logs) -> list[Logs]:
        """What all ranks have logged in an epoch, in rank order; of an elastic federation this rank's alone."""
        if self.world_size == 1:
            return [logs]
        ranks = self.gather_plain({name: entry.to_plain() for name, entry in logs.items()})
        return [{name: LogEntry.from_plain(plain) for name, plain in of_rank.items()} for of_rank in ranks]

    def publish_training_logs(self, logs: ClientLogs) -> None:
        logs.publish_epoch(self.gather_logs)

    @blocked()
    def _gather_bytes(self, content: bytes) -> list[bytes]:
        """Those of all ranks. Few take a single message, many two."""
        if (group := message_group(self.group)) is not None:
            return group.gather_bytes(content)
        mine = torch.frombuffer(bytearray(content), dtype=torch.uint8)
        length = SHORT_TEXT
        while True:
            sizes, everyone = self._gather_padded(mine, length)
            if max(sizes) <= length:
                return [theirs[:size].numpy().tobytes() for theirs, size in zip(everyone, sizes)]
            length = max(sizes)

    def _gather_padded(self, message: Tensor, length: int) -> tuple[list[int], Tensor]:
        """The sizes of all ranks' messages, and their first ``length`` bytes ``[ranks, length]``, padded."""
        device = communication_device(self.device, self.group)
        head, part = torch.tensor([len(message)]).view(torch.uint8), message[:length]
        mine = torch.cat([head, nn.functional.pad(part, (0, length - len(part)))]).to(device, non_blocking=True)
        everyone = mine.new_empty(self.world_size * len(mine))
        all_gather_single(everyone, mine, group=self.group)
        heads, parts = everyone.cpu().view(-1, len(mine)).split([len(head), length], dim=1)
        return heads.contiguous().view(torch.int64).flatten().tolist(), parts


def encode(value: Any) -> bytes:
    """A value as ``torch.save`` writes it."""
    file = BytesIO()
    torch.save(value, file)
    return file.getvalue()


def decode(content: bytes) -> Any:
    """Inverse of :func:`encode` for tensors and plain values; it runs no code of the sender."""
    return torch.load(BytesIO(content), map_location="cpu", weights_only=True)


def metrics_within(site: Ranks) -> Patch:
    """Inside, torchmetrics synchronizes a metric's state, which may list each sample, only within the site."""
    sync = Metric.sync

    def sync_within_site(
        self: Metric, dist_sync_fn: Any = None, process_group: Any = None, *args: Any, **kwargs: Any
    ) -> None:
        if site.world_size > 1:
            sync(self, dist_sync_fn, site.group, *args, **kwargs)

    return Patch(Metric, "sync", sync_within_site)
