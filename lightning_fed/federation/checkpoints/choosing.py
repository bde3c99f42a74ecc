"""Which checkpoint a run loads: the wanted one, or the newest one that is complete on the disks of all ranks."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from lightning_fed._lightning import CheckpointIO, ModelCheckpoint, get_filesystem, rank_zero_warn
from lightning_fed.compat.storage import NewerFormatError
from lightning_fed.federation.checkpoints.durable_files import DurableCheckpointIO, followed, known_digest, path_of
from lightning_fed.federation.checkpoints.manifest import (
    UNFINISHED,
    Manifest,
    examine,
    files_with,
    find_newest_complete,
    manifests_below,
    manifests_in,
    warn_of_skipping,
)
from lightning_fed.federation.exchange.ranks import Ranks


def is_last(path: Path) -> bool:
    return path.stem.startswith(ModelCheckpoint.CHECKPOINT_NAME_LAST)


def choose_checkpoint(ranks: Ranks, io: CheckpointIO, path: Path) -> tuple[Path, Path | None]:
    """The checkpoint to load: the wanted one, or instead of a damaged ``last.ckpt`` the newest complete one.

    One rank looks at the files of each disk, and the others hear of it; a collective call.

    Returns:
        the ordinary file, and its clients' directory, if a manifest tells which it is.

    Raises:
        ValueError: if the checkpoint is damaged, naming its damaged files and the newest complete one beside it.
        NewerFormatError: if a later release wrote it.
    """
    may_fall_back, path, examiners = is_last(path), followed(path), [0] * ranks.world_size
    if len({*ranks.machine_of}) > 1 and isinstance(io, DurableCheckpointIO):
        is_split = ranks.is_global_zero and any(each.disks > 1 for _, each in manifests_in(path.parent))
        examiners = [*ranks.machine_of] if ranks.gather_plain(is_split)[0] or ranks.are_sites else examiners
    wrong: list[str] = []
    directory = complete = None
    newer = ""
    if ranks.global_rank in examiners and isinstance(io, DurableCheckpointIO):
        try:
            directory, wrong = examine(path)
            complete = find_newest_complete(path.parent) if wrong else None
        except NewerFormatError as error:
            newer = str(error)
    verdicts = ranks.gather_plain((wrong, directory.name if directory else "", str(complete or ""), newer))
    if newer := next(filter(None, (verdict[3] for verdict in verdicts)), ""):
        raise NewerFormatError(newer)
    _, found, instead, _ = verdicts[examiners[ranks.global_rank]]
    if not (damaged := [rank for rank, verdict in enumerate(verdicts) if verdict[0]]):
        return path, path.with_name(found) if found else None
    where = f" at {ranks.name(damaged[0])}" if len({*examiners}) > 1 else ""
    what = f"the checkpoint {str(path)!r} is damaged{where} ({'; '.join(verdicts[damaged[0]][0])})"
    if all(verdicts[rank][2] for rank in {*examiners}) and all(ranks.gather_plain(may_fall_back)):
        rank_zero_warn(f"{what}. Resuming from {instead!r}, the newest complete checkpoint in the same folder.")
        return choose_checkpoint(ranks, io, path_of(instead))
    way_out = (
        f"resume from the newest complete checkpoint in the same folder, ckpt_path={instead!r}"
        if (instead := verdicts[damaged[0]][2])
        else "the folder has no complete checkpoint, so restore it from a backup, or fit without ckpt_path"
    )
    raise ValueError(f"{what}: {way_out}.")


class Part(NamedTuple):
    """One disk's part of a checkpoint."""

    file: Path
    directory: Path
    manifest: Manifest


def agree_on_checkpoint(
    ranks: Ranks,
    io: CheckpointIO,
    wanted: Path | None,
    folders: Iterable[Path],
    *,
    prefix: str = "",
    may_join: bool = False,
) -> Path | None:
    """The checkpoint from which all ranks resume; a collective call.

    A kill can leave some disks one checkpoint ahead, so ranks that each ask for their newest one get the newest that
    all have. None if no rank asks for one, or if the first one was never completed.

    Args:
        ranks: of the run.
        io: of the Trainer.
        wanted: this rank's ``ckpt_path``.
        folders: those in which this rank saves.
        prefix: only checkpoints that were saved under a name with this prefix are considered.
        may_join: sites without any checkpoint get None, since they may be new.

    Raises:
        ValueError: naming the ranks that lack the checkpoint of the others.
    """
    if not any(asks := ranks.gather_plain(wanted is not None)):
        return None
    machines, parts = sorted({*ranks.machine_of}), {}
    is_durable, is_there, asked = isinstance(io, DurableCheckpointIO), wanted is not None, None
    if ranks.global_rank in machines and len(machines) > 1 and is_durable:
        found = parts_in([*folders], wanted)
        parts = {token: part for token, part in found.items() if part.directory.name.startswith(prefix)}
        is_there = wanted is not None and get_filesystem(wanted).isfile(str(wanted))
        digest = known_digest(followed(wanted)) if wanted and is_there and parts else None
        asked = next((token for token, part in parts.items() if part.manifest.ordinary == digest), None)
    reports = ranks.gather_plain({"there": is_there, "asked": asked, "parts": [*map(summary, parts.values())]})
    is_split = any(
        reports[rank]["asked"] or (reports[rank]["parts"] and not reports[rank]["there"]) for rank in machines
    )
    if is_split:
        confirmed = {part["token"] for each in reports for part in each["parts"] if part["is_confirmed"]}
        if may_join and confirmed:
            sites = {ranks.site_of[k] for k in machines if confirmed & {part["token"] for part in reports[k]["parts"]}}
            machines = [rank for rank in machines if ranks.site_of[rank] in sites]
        return newest_common(ranks, wanted, parts, {rank: reports[rank] for rank in machines}, all(asks), may_join)
    lacking = [rank for rank, report in enumerate(reports) if not report["there"]]
    if lacking and len(lacking) < len(reports):
        if may_join:
            return None if ranks.site_of[ranks.global_rank] in {ranks.site_of[rank] for rank in lacking} else wanted
        raise ValueError(
            f"{ranks.name(lacking[0])} has no checkpoint to resume from, but other ranks do. Pass ckpt_path on all "
            "ranks, and copy the checkpoint with its client directory to each disk."
        )
    return wanted


def newest_common(
    ranks: Ranks, wanted: Path | None, parts: dict[str, Part], reports: dict[int, Any], all_ask: bool, may_join: bool
) -> Path | None:
    """Choose among checkpoints that were saved on several disks; ``reports`` tell what each machine has."""
    held = {rank: {each["token"]: each for each in report["parts"]} for rank, report in reports.items()}
    asked = [held[rank][report["asked"]] for rank, report in reports.items() if report["asked"]]
    newest = max((each["progress"] for each in asked), default=[float("inf")])
    common = [each for token, each in held[min(held)].items() if all(token in tokens for tokens in held.values())]
    # An unconfirmed save that a new site has missed is unusable. A site that returns with an old disk must not take the
    # others back to the time before it left.
    confirmed = {token for tokens in held.values() for token, each in tokens.items() if each["is_confirmed"]}
    common = [each for each in common if each["token"] in confirmed or each["disks"] <= len(held)]
    latest = [each for each in asked if each["token"] in confirmed and each["progress"] == newest]
    common = [each for each in common if all(each["disks"] == other["disks"] for other in latest)]
    tokens = {each["token"] for each in asked}
    common.sort(key=lambda each: (each["progress"], each["token"] in tokens), reverse=True)
    is_explicit = len(tokens) == 1 and all_ask and not any(ranks.gather_plain(wanted is not None and is_last(wanted)))
    for token in (each["token"] for each in common if each["progress"] <= newest):
        part, is_asked = parts.get(token), {token} == tokens and len(asked) == len(reports)
        wrong = [] if part is None or (is_asked and is_explicit) else part.manifest.damage(part.directory)
        if part is not None and wrong:
            warn_of_skipping(part.file, wrong)
        files = ranks.gather_plain("" if wrong or part is None else str(part.file) if not is_asked else "wanted")
        if all(files[rank] for rank in reports):
            if ranks.machine_of[ranks.global_rank] not in reports:
                return None
            if is_asked:
                return wanted
            file = files[ranks.machine_of[ranks.global_rank]]
            if part is not None:
                warnings.warn(f"Resuming from {file!r}, the newest checkpoint that all disks have.", stacklevel=2)
            return path_of(file)
    if not confirmed:
        warnings.warn("No checkpoint was completed on all disks, so training starts from the beginning.", stacklevel=2)
        return None
    rounds = {ranks.name(rank): sorted({each["progress"][0] for each in held[rank].values()}) for rank in held}
    raise ValueError(
        f"No checkpoint is complete on all disks; these are the rounds of each: {rounds}. Restore the missing or "
        "damaged files from a backup, or load the weights with `load_from_checkpoint` and fit without ckpt_path."
        + (" A site that has left the run rejoins with an empty checkpoint folder." if may_join else "")
    )


def parts_in(folders: Sequence[Path], wanted: Path | None) -> dict[str, Part]:
    """The checkpoints of several disks that have a part in some folders or beside a file, by token."""
    manifests = dict(each for folder in folders for each in manifests_below(folder))
    manifests.update(manifests_in(followed(wanted).parent) if wanted is not None else ())
    return {
        manifest.token: Part(files[0], directory, manifest)
        for directory, manifest in manifests.items()
        if manifest.disks > 1 and (files := files_with(manifest.ordinary, directory.parent))
    }


def summary(part: Part) -> dict[str, Any]:
    """What other ranks learn of a part; it is confirmed if all disks are known to have had theirs."""
    is_confirmed = not get_filesystem(part.directory).exists(str(part.directory / UNFINISHED))
    manifest = part.manifest
    return {
        "token": manifest.token,
        "progress": manifest.progress,
        "disks": manifest.disks,
        "is_confirmed": is_confirmed,
    }
