"""Lets ``ModelCheckpoint`` and ``ckpt_path`` work where ranks do not share a disk."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

from lightning_fed._lightning import Trainer, get_filesystem
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.checkpoints.disks import find_disk, folder_of_site
from lightning_fed.federation.checkpoints.durable_files import path_of
from lightning_fed.federation.checkpoints.folders import saves, saving_callbacks
from lightning_fed.federation.checkpoints.manifest import newest_complete_checkpoint
from lightning_fed.federation.checkpoints.requeue import agree_with_requeues, next_path
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.launch.agreement import refuse


def adapt_checkpointing(federation: Federation, trainer: Trainer, patches: Patches) -> None:
    """Patch the Trainer and its ``ModelCheckpoint`` callbacks, before their setup."""
    ranks = federation.ranks

    def patch(owner: object, name: str, replacement: Any) -> None:
        patches.wrap(owner, name, partial(replacement, federation, trainer))

    patch(trainer._checkpoint_connector, "hpc_save_path", requeue_path)
    if ranks.world_size > 1:
        patch(trainer._checkpoint_connector, "resume_start", resume_together)
    for callback in saving_callbacks(trainer):
        if ranks.are_sites or len({*ranks.machine_of}) > 1:
            patch(callback, "file_exists", exists_anywhere)


def requeue_path(federation: Federation, trainer: Trainer, _: Any, folderpath: str | Path) -> str:
    """Where a job saves before SLURM requeues it; the same name on all disks."""
    return str(next_path(federation.ranks.lockstep, folderpath))


def exists_anywhere(federation: Federation, trainer: Trainer, _: Any, filepath: str | Path, *args: Any) -> bool:
    """Whether a name is taken on any disk, so that no disk overwrites another run's checkpoint."""
    ranks = federation.ranks.lockstep
    exists = ranks.global_rank in ranks.machine_of and get_filesystem(filepath).exists(str(filepath))
    return any(ranks.gather_plain(bool(exists)))


def resume_together(
    federation: Federation, trainer: Trainer, resume: Any, checkpoint_path: Any = None, *args: Any, **kwargs: Any
) -> None:
    """Replace this rank's ``ckpt_path`` with the checkpoint that all ranks can load."""
    ranks = federation.ranks
    wanted = chosen = path_of(checkpoint_path) if checkpoint_path else None
    if not ranks.is_elastic:
        folders = [path_of(each.dirpath) for each in saving_callbacks(trainer) if each.dirpath]
        chosen = agree_with_requeues(ranks, trainer.strategy.checkpoint_io, wanted, folders)
    elif ranks.are_sites and wanted is not None and trainer.state.fn == "fit":
        folder = folder_of_site(wanted.parent, federation.exchange.host, claims=False)
        chosen = wanted if folder == wanted.parent else newest_complete_checkpoint(folder)
    resume(checkpoint_path if chosen == wanted else chosen and str(chosen), *args, **kwargs)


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
            refuse(
                fit.federation,
                f"{where}{wrong}: give this one a folder of its own (the `dirpath` of ModelCheckpoint, or the "
                "Trainer's `default_root_dir`).",
            )
