"""What happens to the disk of a run: it is full, or a file of a checkpoint is damaged."""

from __future__ import annotations

import random
import subprocess
from dataclasses import replace
from pathlib import Path

from benchmarks.communication.throttled_links import command
from benchmarks.fault_tolerance.chaos_case import (
    SECONDS_TO_END,
    TOO_LATE,
    Broken,
    Case,
    Handled,
    all_ended_well,
    errors,
    outcome_of,
)
from benchmarks.fault_tolerance.chaos_ranks import Ranks
from benchmarks.fault_tolerance.chaos_run import complete_files, fit
from lightning_fed.federation.checkpoints.manifest import damage as damage_of
from lightning_fed.federation.checkpoints.manifest import find_newest_complete

DISK_BYTES, CHECKPOINT_BYTES = 2**22, 150_000


class SmallDisk:
    """A tmpfs of 4 MB at a folder, where the system lets us mount one; a context manager."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def __enter__(self) -> None:
        self.folder.mkdir(exist_ok=True)
        command("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", str(self.folder))

    def __exit__(self, *_: object) -> None:
        subprocess.run(["umount", "--lazy", str(self.folder)], check=True)


def fill(folder: Path, draw: random.Random) -> Path:
    """Leave less room on a disk than a checkpoint takes; returns the file to delete for more."""
    filler = folder / "filler"
    with filler.open("wb", buffering=0) as file:
        try:
            while True:
                file.write(bytes(4096))
        except OSError:
            file.truncate(max(file.tell() - draw.randrange(CHECKPOINT_BYTES), 0))
    return filler


def fill_disk(case: Case) -> Handled:
    """Leave no room for a checkpoint, from a random moment on; make room again for the next run."""
    spoiled_before = damages(case.folder)
    ends, acted = case.interrupt(lambda _: fill(case.folder, case.draw))
    (case.folder / "filler").unlink(missing_ok=True)
    if all_ended_well(ends):
        return "no checkpoint needed the room" if acted else TOO_LATE, outcome_of(ends)
    if not all("could not be written" in end.error for end in ends.values()):
        raise Broken(f"full disk: {errors(ends)}")
    spoiled = damages(case.folder) - spoiled_before
    if spoiled or any(case.folder.rglob("*.writing")):
        raise Broken(f"the full disk has spoiled a checkpoint: {spoiled}")
    return "all ranks raised OSError, the last checkpoint was whole", None


def damages(folder: Path) -> set[str]:
    """What is wrong with the checkpoints in a folder, also by earlier injections."""
    return {words for path in complete_files(folder) for words in damage_of(path)}


def cut(path: Path, draw: random.Random) -> None:
    content = path.read_bytes()
    path.write_bytes(content[: draw.randrange(len(content))])


def flip(path: Path, draw: random.Random) -> None:
    content = bytearray(path.read_bytes())
    content[draw.randrange(len(content))] ^= 1 << draw.randrange(8)
    path.write_bytes(content)


def delete(path: Path, draw: random.Random) -> None:
    path.unlink()


def spoil(case: Case) -> Handled:
    """Cut, flip a bit of, or delete one file of the newest checkpoint, and resume from that one."""
    if not complete_files(case.folder):
        case.kill()
    if not complete_files(case.folder):
        return "there was no checkpoint yet", None
    newest = complete_files(case.folder)[-1]
    directories = case.folder.glob(f"{newest.stem}.federation-*")
    target = case.draw.choice(sorted([newest, *(file for folder in directories for file in folder.iterdir())]))
    case.draw.choice([cut, flip, delete])(target, case.draw)
    if not damage_of(newest):
        return "no file of the checkpoint (left over from a killed run)", None
    contents = {path: path.read_bytes() for path in case.folder.rglob("*") if path.is_file()}
    by_name = newest.exists() and newest.stem.startswith("last") and case.draw.random() < 0.5
    run = replace(case.run, resume="last" if by_name else str(newest))
    with Ranks(run.ranks, fit, run, log=run.log) as ranks:
        ends = ranks.ends(SECONDS_TO_END)
    if all_ended_well(ends):
        outcome = outcome_of(ends)
        if not any("is damaged" in words for words in outcome["warnings"]):
            raise Broken(f"{target} was damaged, and nothing says so")
        return "warned, and resumed from the one before", outcome
    if not all("ValueError" in end.error and newest.name in end.error for end in ends.values()):
        raise Broken(f"{target} was damaged: {errors(ends)}")
    if contents != {path: path.read_bytes() for path in case.folder.rglob("*") if path.is_file()}:
        raise Broken(f"{target} was damaged, and the refused run has changed files")
    offered = find_newest_complete(case.folder)
    if offered is not None and not all(str(offered) in end.error for end in ends.values()):
        raise Broken(f"{target} was damaged, and {offered} was not offered: {errors(ends)}")
    return f"refused, {'the one before offered' if offered else 'none before it'}", None
