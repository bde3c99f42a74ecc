"""Divides a checkpoint folder among sites that save on their own."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from lightning_fed._lightning import get_filesystem
from lightning_fed.federation.checkpoints.durable_files import StagedFile
from lightning_fed.federation.checkpoints.folders import is_in_use
from lightning_fed.federation.checkpoints.manifest import directories_in, manifests_below
from lightning_fed.hub.membership import current_membership

OWNER = ".site"  # in the folder of a fault-tolerant site; holds its number, or "name:" and its roster name


def folder_of_site(folder: Path, site: int, claims: bool) -> Path:
    """Where a fault-tolerant site saves: in a folder, or in a subfolder if another site has claimed that one first."""
    filesystem, file, membership = get_filesystem(folder), str(folder / OWNER), current_membership()
    label = f"name:{membership.name}" if membership else str(site)
    with suppress(OSError):  # the save then reports it
        if claims and not filesystem.exists(file):
            filesystem.makedirs(str(folder), exist_ok=True)
            with suppress(FileExistsError), filesystem.open(file, "xb") as opened:
                opened.write(label.encode())
        if not filesystem.exists(file) or (owner := filesystem.cat_file(file).decode()) == label:
            return folder
        are_named = membership is not None and not owner.isdigit()
        if owner != str(site) and (are_named or not is_left_by_one_site(folder)):
            numbered = folder / f"site_{site}"
            return (
                folder / f"site_{membership.name}" if membership and not filesystem.exists(str(numbered)) else numbered
            )
        if claims:
            StagedFile(label.encode(), file).commit()
    return folder


def is_common_folder(folder: Path) -> bool:
    """Whether fault-tolerant sites have divided this folder, or its parent, among themselves."""
    if folder.name.startswith("site_") and get_filesystem(folder).exists(str(folder.parent / OWNER)):
        return True
    return any(path.name.startswith("site_") for path in directories_in(folder))


def is_left_by_one_site(folder: Path) -> bool:
    """Whether a folder has one site's checkpoints and is not in use, as a site finds it after it was renumbered."""
    counts = {sum(name.startswith("clients-") for name in each.files) for _, each in manifests_below(folder)}
    return counts == {1} and not is_common_folder(folder) and not is_in_use(folder)
