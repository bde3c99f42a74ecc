"""Adds the client directory to the artifacts of ``WandbLogger(log_model=...)``, so that they can resume a fit."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from lightning_fed._lightning import ModelCheckpoint, WandbLogger, _scan_checkpoints, rank_zero_warn
from lightning_fed._lightning.patches import Patch
from lightning_fed.federation.checkpoints.durable_files import followed, known_digest
from lightning_fed.federation.checkpoints.manifest import MANIFEST, manifests_in


@contextmanager
def with_client_files(logger: WandbLogger, callback: ModelCheckpoint, is_private: bool) -> Iterator[None]:
    """Complete each artifact that the logger makes of a callback's new checkpoints, just before it is logged."""
    run = logger.experiment
    paths = [Path(path) for _, path, *_ in _scan_checkpoints(callback, logger._logged_model_time)]
    log_artifact = run.log_artifact

    def complete_and_log(artifact: Any, *args: Any, **kwargs: Any) -> Any:
        name = artifact.metadata.get("original_filename")
        if (path := next((path for path in paths if path.name == name), None)) is not None:
            paths.remove(path)  # files in different subfolders may share a name, and are logged in this order
            add_client_files(artifact, followed(path), is_private)
        return log_artifact(artifact, *args, **kwargs)

    with Patch(run, "log_artifact", complete_and_log):
        yield


def add_client_files(artifact: Any, path: Path, is_private: bool) -> None:
    """Add the directory that belongs to a checkpoint file; a resumed fit finds it by checksum, whatever its name."""
    digest = known_digest(path)
    for directory, manifest in manifests_in(path.parent):
        if manifest.ordinary != digest:
            continue
        if is_private:
            rank_zero_warn(
                "With privacy, log_model does not upload the client directory, which holds the secret of the noise. "
                "The artifacts therefore cannot resume a fit; resume from the local checkpoint."
            )
            return
        for name in (*manifest.files, MANIFEST):
            artifact.add_file(str(directory / name), name=f"{directory.name}/{name}")
        return
