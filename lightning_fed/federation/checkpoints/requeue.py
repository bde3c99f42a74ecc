"""Finds and numbers the checkpoints that are saved when SLURM requeues a job, ``hpc_ckpt_N.ckpt``.

Lightning takes the highest number in any name that contains ``hpc_ckpt_``. That includes the client directory and the
temporary file of an interrupted save, and each rank looks only at its own disk.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterable
from pathlib import Path

from lightning_fed._lightning import CheckpointIO
from lightning_fed.federation.checkpoints.durable_files import TEMPORARY, path_of
from lightning_fed.federation.checkpoints.manifest import entries
from lightning_fed.federation.checkpoints.saving import PREVIOUS
from lightning_fed.federation.exchange.ranks import Ranks

HPC = "hpc"  # as ckpt_path
PREFIX = "hpc_ckpt_"


def number_of(path: Path) -> int | None:
    """The number of a committed requeue checkpoint, to whose name a plugin may have added; None for other files."""
    match = re.match(rf"{PREFIX}(\d+)\.ckpt", path.name)
    return int(match[1]) if match and path.suffix not in (TEMPORARY, PREVIOUS) else None


def numbers_in(folder: str | Path) -> list[int]:
    """The numbers of the committed requeue checkpoints in a folder."""
    return [number for path in entries(path_of(folder)) if (number := number_of(path)) is not None]


def next_path(ranks: Ranks, folder: str | Path) -> Path:
    """Where to save, with a number that is unused on all disks; a collective call.

    An interrupted save's number is used again, so the new save removes the files that it left.
    """
    highest = max(ranks.gather_plain(max(numbers_in(folder), default=0)))
    return path_of(folder) / f"{PREFIX}{highest + 1}.ckpt"


def agree_with_requeues(
    ranks: Ranks, io: CheckpointIO, wanted: Path | None, folders: Iterable[Path], may_join: bool = False
) -> Path | None:
    """As :func:`agree_on_checkpoint`, but a requeue checkpoint is replaced only by an earlier one; a collective call.

    Args:
        ranks: of the run.
        io: of the Trainer.
        wanted: this rank's ``ckpt_path``; ``hpc`` if it asked for a requeue checkpoint and its disk has none.
        folders: those in which this rank's callbacks save.
        may_join: see :func:`agree_on_checkpoint`.

    Raises:
        ValueError: on all ranks, if one passed ``ckpt_path="hpc"`` and no requeue checkpoint is on all disks.
    """
    from lightning_fed.federation.checkpoints.choosing import agree_on_checkpoint

    is_missing = wanted == Path(HPC)
    wanted = None if is_missing else wanted
    numbers, missing = zip(*ranks.gather_plain((wanted and number_of(wanted), is_missing)))
    if {*numbers} == {None} and not any(missing):
        return agree_on_checkpoint(ranks, io, wanted, folders, may_join=may_join)
    if wanted is not None and None not in numbers and len({*numbers}) > 1:
        held = map(set, ranks.gather_plain(numbers_in(wanted.parent)))
        if common := [number for number in set.intersection(*held) if number <= min(numbers)]:
            wanted = wanted.with_name(f"{PREFIX}{max(common)}.ckpt")
            warnings.warn(f"Resuming from {str(wanted)!r}, the newest checkpoint that all disks have.", stacklevel=2)
    chosen = agree_on_checkpoint(ranks, io, wanted, [], prefix=PREFIX)
    if chosen is None and any(missing):
        raise ValueError(
            f'ckpt_path="hpc" is set, but no HPC checkpoint was found at {ranks.name(missing.index(True))}. Pass the '
            "path of a checkpoint, or omit ckpt_path: under SLURM, a fit finds its HPC checkpoint by itself."
        )
    return chosen
