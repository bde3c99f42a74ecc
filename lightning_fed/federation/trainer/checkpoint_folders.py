"""Lets ``ModelCheckpoint`` and ``ckpt_path`` work with remote folders, and where ranks do not share a disk."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Protocol, cast

from lightning_fed._lightning import ModelCheckpoint, Trainer, TrainerFn, get_filesystem
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.checkpoints.disks import find_disk
from lightning_fed.federation.checkpoints.durable_files import UrlPath, path_of
from lightning_fed.federation.checkpoints.folders import saves, saving_callbacks
from lightning_fed.federation.checkpoints.manifest import files_in
from lightning_fed.federation.checkpoints.requeue import HPC, next_path, numbers_in
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.trainer.checkpointing import Checkpointing


class Resuming(Protocol):
    federation: Federation
    is_elastic: bool
    _checkpointing: Checkpointing


def adapt_connector(trainer: Trainer, patches: Patches) -> None:
    """Change how the Trainer finds and names checkpoints. It resolves ``ckpt_path`` before it calls any hook."""
    strategy = cast(Resuming, trainer.strategy)
    base: Any = type(trainer._checkpoint_connector)

    def parse_ckpt_path(self: Any, state_fn: TrainerFn, ckpt_path: Any, *args: Any, **kwargs: Any) -> Any:
        if (
            ckpt_path == HPC
            and trainer.world_size > 1
            and not (strategy.is_elastic or numbers_in(trainer.default_root_dir))
        ):
            return HPC  # other disks may have one, so all ranks raise together once they are connected
        with Patches() as lookup:
            for callback in saving_callbacks(trainer):
                lookup.wrap(callback, "_find_last_checkpoints", partial(find_last, callback))
            return base._parse_ckpt_path(self, state_fn, ckpt_path, *args, **kwargs)

    def resume_start(self: Any, checkpoint_path: Any = None, *args: Any, **kwargs: Any) -> None:
        checkpointing, wanted = strategy._checkpointing, path_of(checkpoint_path) if checkpoint_path else None
        chosen = checkpointing.choose(trainer, wanted) if strategy.federation.ranks.world_size > 1 else wanted
        path = checkpoint_path if chosen == wanted else chosen and str(chosen)
        checkpointing.start_resuming(trainer, path, lambda path: base.resume_start(self, path, *args, **kwargs))

    patches.override(
        trainer._checkpoint_connector,
        _parse_ckpt_path=parse_ckpt_path,
        resume_start=resume_start,
        hpc_save_path=lambda self, folder: str(next_path(strategy.federation.ranks.lockstep, folder)),
        _CheckpointConnector__max_ckpt_version_in_folder=lambda self, folder, *_: max(numbers_in(folder), default=None),
    )


def find_last(callback: ModelCheckpoint, find: Callable[[Trainer], set[str]], trainer: Trainer) -> set[str]:
    """The ``last*.ckpt`` files of a callback; in a remote folder as URLs, from which Lightning drops the protocol."""
    folder = path_of(callback._ModelCheckpoint__resolve_ckpt_dir(trainer))  # type: ignore[attr-defined]
    is_overridden = getattr(find, "__func__", None) is not ModelCheckpoint._find_last_checkpoints
    if is_overridden or not isinstance(folder, UrlPath):
        return find(trainer)
    files = [path for path in files_in(folder) if path.suffix == callback.FILE_EXTENSION]
    return {str(path) for path in files if re.match(callback.CHECKPOINT_NAME_LAST, path.stem)}


def look_on_all_disks(ranks: Ranks, trainer: Trainer, patches: Patches) -> None:
    """Let a name count as taken if it is on any disk, so that no disk overwrites another run's checkpoint."""

    def file_exists(filepath: str | Path, *_: Any) -> bool:
        exists = ranks.lockstep.global_rank in ranks.lockstep.machine_of and get_filesystem(filepath).exists(
            str(filepath)
        )
        return any(ranks.lockstep.gather_plain(bool(exists)))

    if ranks.are_sites or len({*ranks.machine_of}) > 1:
        for callback in saving_callbacks(trainer):
            patches.set(callback, "file_exists", file_exists)


def claim_folders(fit: Fit, trainer: Trainer) -> None:
    """Refuse to save where another run does: each would delete what it takes for its own. A collective call."""
    ranks = fit.federation.ranks
    folders = [path_of(each.dirpath) for each in saving_callbacks(trainer) if each.dirpath and saves(each)]
    for folder in folders:
        fit.folders.is_writer[folder] = find_disk(fit.federation, folder).is_writer
    for rank, wrong in enumerate(ranks.lockstep.gather_plain(fit.folders.claim(folders))):
        if wrong:
            rank += ranks.global_rank - ranks.lockstep.global_rank
            where = f"{ranks.name(rank)}: " if ranks.are_sites or (rank and not ranks.is_elastic) else ""
            fit.federation.ranks.refuse(
                f"{where}{wrong}: give this one a folder of its own (the `dirpath` of ModelCheckpoint, or the "
                "Trainer's `default_root_dir`).",
            )
