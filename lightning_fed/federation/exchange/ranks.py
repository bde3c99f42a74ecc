"""The processes of a run: which one this is, and how numbers, texts and logs of all of them come together."""

from __future__ import annotations

import json
from collections.abc import Callable
from io import BytesIO
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lightning_fed.federation.clients.logs import LogEntry, Logs
from lightning_fed.federation.exchange.process_groups import communication_device

SHORT_TEXT = 2048  # bytes
# Where torch has this name, its older one warns.
all_gather_single: Callable[..., Any] = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor


class Ranks:
    """The ranks of a federation that all live, or one alone.

    Args:
        global_rank: this one's number.
        world_size: how many there are.
        device: on which this one trains.
        replicas: the ranks that train one client with this one; None if a client has one rank.

    Attributes:
        is_elastic: whether ranks may die without the others.
    """

    is_elastic = False

    def __init__(
        self,
        global_rank: int = 0,
        world_size: int = 1,
        device: torch.device = torch.device("cpu"),  # noqa: B008
        replicas: dist.ProcessGroup | None = None,
    ) -> None:
        self.global_rank = global_rank
        self.world_size = world_size
        self.device = device
        self.replicas = replicas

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
        device = communication_device(self.device)
        return [json.loads(text) for text in gather_texts(json.dumps(value), device)]

    def gather_files(self, contents: dict[str, Any]) -> dict[str, Any]:
        """What all ranks would write into files, by their names; of an elastic federation this rank's alone.

        Args:
            contents: of files of plain values and tensors, which are loaded without running code.
        """
        if self.world_size == 1:
            return contents
        written = BytesIO()
        torch.save(contents, written)
        device = communication_device(self.device)
        files: dict[str, Any] = {}
        for content in gather_bytes(written.getvalue(), device):
            files |= torch.load(BytesIO(content), map_location="cpu", weights_only=True)
        return files

    def gather_logs(self, logs: Logs) -> list[Logs]:
        """What all ranks have logged in an epoch, in rank order; of an elastic federation this rank's alone."""
        if self.world_size == 1:
            return [logs]
        ranks = self.gather_plain({name: entry.to_plain() for name, entry in logs.items()})
        return [{name: LogEntry.from_plain(plain) for name, plain in of_rank.items()} for of_rank in ranks]

    def gather_training_logs(self, logs: Logs) -> list[Logs]:
        """The same of a training epoch, of which the leader of an elastic federation hears from the others too."""
        return self.gather_logs(logs)


def gather_texts(text: str, device: torch.device) -> list[str]:
    """The texts of all ranks; a collective call."""
    return [theirs.decode() for theirs in gather_bytes(text.encode(), device)]


def gather_bytes(content: bytes, device: torch.device) -> list[bytes]:
    """Those of all ranks; a collective call. Few take a single message, many two."""
    mine = torch.frombuffer(bytearray(content), dtype=torch.uint8)
    length = SHORT_TEXT
    while True:
        sizes, everyone = gather_padded(mine, length, device)
        if max(sizes) <= length:
            return [theirs[:size].numpy().tobytes() for theirs, size in zip(everyone, sizes)]
        length = max(sizes)


def gather_padded(message: Tensor, length: int, device: torch.device) -> tuple[list[int], Tensor]:
    """The sizes of all ranks' messages, and their first ``length`` bytes ``[ranks, length]``, padded."""
    head, part = torch.tensor([len(message)]).view(torch.uint8), message[:length]
    mine = torch.cat([head, nn.functional.pad(part, (0, length - len(part)))]).to(device, non_blocking=True)
    everyone = mine.new_empty(dist.get_world_size() * len(mine))
    all_gather_single(everyone, mine)
    heads, parts = everyone.cpu().view(-1, len(mine)).split([len(head), length], dim=1)
    return heads.contiguous().view(torch.int64).flatten().tolist(), parts
