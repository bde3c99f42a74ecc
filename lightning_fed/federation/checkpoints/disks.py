"""Finds out which ranks see the same checkpoint folder; each disk gets a complete checkpoint for its ranks."""

from __future__ import annotations

import os
import uuid
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from lightning_fed.federation.checkpoints.durable_files import UrlPath
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.federation import Federation


@dataclass(frozen=True)
class Disk:
    """This rank's part in saving into a folder.

    Attributes:
        is_writer: it writes the ordinary file, the shared state and the manifest, and deletes old checkpoints.
        writes_clients: it writes the file of its host's clients.
        hosts: those whose clients are saved on this disk.
        count: the number of disks that save together.
        writer: the rank that is the writer of this disk, among those that save together.
        is_part: the clients of other hosts are saved on other disks.
        is_idle: this rank saves no federation, because the fault-tolerant leader does that alone.
    """

    is_writer: bool
    writes_clients: bool
    hosts: list[int]
    count: int = 1
    writer: int = 0
    is_part: bool = False
    is_idle: bool = False

    @staticmethod
    def find(federation: Federation, folder: Path) -> Disk:
        ranks = federation.ranks
        writers, layout = writer_of_each_rank(ranks, folder), federation.layout
        here = [rank for rank, writer in enumerate(writers) if writer == writers[ranks.global_rank]]
        first_of_host = {layout.host_of_rank(rank): rank for rank in reversed(here)}
        is_writer, writes_clients = ranks.global_rank == here[0], ranks.global_rank in first_of_host.values()
        return Disk(is_writer, writes_clients, sorted(first_of_host), len({*writers}), here[0], len({*writers}) > 1)


def find_disk(federation: Federation, folder: Path) -> Disk:
    """Where this rank saves; a collective call."""
    ranks = federation.ranks
    if not federation.is_set_up:  # a module is saved without a fit
        return Disk(ranks.is_global_zero, False, [])
    return federation.class_for(Disk).find(federation, folder)


def writer_of_each_rank(ranks: Ranks, folder: Path) -> list[int]:
    """For each rank, the first rank that sees the same folder: each machine leaves a file that the others look for."""
    machines = sorted({*ranks.machine_of})
    if len(machines) == 1:
        return [0] * ranks.world_size
    is_remote, checks_disk = isinstance(folder, UrlPath), ranks.global_rank in machines
    # A new name, which no network file system remembers as missing.
    mark = uuid.uuid5(uuid.NAMESPACE_URL, str(folder)).hex if is_remote else f".probe-{uuid.uuid4().hex}"
    if checks_disk and not is_remote:
        with suppress(OSError):  # the save then reports it
            folder.mkdir(parents=True, exist_ok=True)
            (folder / mark).touch()
    marks, found = ranks.gather_plain(mark), ranks.global_rank
    if checks_disk:
        earlier = (rank for rank in machines if rank < ranks.global_rank)
        seen = (k for k in earlier if marks[k] == mark or (not is_remote and os.path.isfile(folder / marks[k])))
        found = next(seen, found)
    writers = ranks.gather_plain(found)
    if checks_disk and not is_remote:
        with suppress(OSError):
            (folder / mark).unlink()
    return [writers[machine] for machine in ranks.machine_of]
