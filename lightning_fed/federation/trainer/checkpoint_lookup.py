"""Corrects how Lightning resolves ``ckpt_path="last"`` and ``"hpc"``.

Lightning resolves them before it calls any hook of a strategy or callback. Only the strategy's launcher sees the
Trainer earlier, so the patch is applied there.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from lightning_fed._lightning import ModelCheckpoint, Trainer, TrainerFn, _Launcher
from lightning_fed._lightning.patches import Patches, patched
from lightning_fed.federation.checkpoints.durable_files import UrlPath, path_of
from lightning_fed.federation.checkpoints.folders import saving_callbacks
from lightning_fed.federation.checkpoints.manifest import files_in
from lightning_fed.federation.checkpoints.requeue import HPC, numbers_in


class InProcessLauncher(_Launcher):
    """For a strategy that has no processes to start."""

    @property
    def is_interactive_compatible(self) -> bool:
        return True

    def launch(self, function: Callable[..., Any], *args: Any, trainer: Trainer | None = None, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    def kill(self, signum: int) -> None:
        """There is no other process to signal."""


def with_lookup(launcher: _Launcher | None) -> _Launcher:
    """Make a strategy's launcher patch the Trainer in each process. It keeps its class, which Lightning checks."""
    launcher = launcher or InProcessLauncher()
    vars(launcher)["launch"] = partial(launch, launcher)
    return launcher


def launch(launcher: _Launcher, function: Any, *args: Any, trainer: Trainer | None = None, **kwargs: Any) -> Any:
    function = function if trainer is None else partial(run, trainer, function)  # `spawn` pickles it
    return type(launcher).launch(launcher, function, *args, trainer=trainer, **kwargs)


def run(trainer: Trainer, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    connector = trainer._checkpoint_connector
    with patched(connector, "_parse_ckpt_path", partial(resolve, trainer, connector._parse_ckpt_path)):
        return function(*args, **kwargs)


def resolve(trainer: Trainer, parse: Any, state_fn: TrainerFn, ckpt_path: Any, *args: Any, **kwargs: Any) -> Any:
    """Call Lightning's ``_parse_ckpt_path`` with our ways to list checkpoints."""
    is_lockstep = trainer.world_size > 1 and not getattr(trainer.strategy, "is_elastic", False)
    if ckpt_path == HPC and is_lockstep and not numbers_in(trainer.default_root_dir):
        return HPC  # other disks may have one, so all ranks raise together once they are connected
    with Patches() as patches:
        highest = "_CheckpointConnector__max_ckpt_version_in_folder"
        patches.set(trainer._checkpoint_connector, highest, highest_requeue_number)
        for callback in saving_callbacks(trainer):
            patches.wrap(callback, "_find_last_checkpoints", partial(find_last, callback))
        return parse(state_fn, ckpt_path, *args, **kwargs)


def highest_requeue_number(folder: str | Path, *_: Any) -> int | None:
    return max(numbers_in(folder), default=None)


def find_last(callback: ModelCheckpoint, find: Callable[[Trainer], set[str]], trainer: Trainer) -> set[str]:
    """The ``last*.ckpt`` files of a callback; in a remote folder as URLs, from which Lightning drops the protocol."""
    folder = path_of(callback._ModelCheckpoint__resolve_ckpt_dir(trainer))  # type: ignore[attr-defined]
    is_overridden = getattr(find, "__func__", None) is not ModelCheckpoint._find_last_checkpoints
    if is_overridden or not isinstance(folder, UrlPath):
        return find(trainer)
    files = [path for path in files_in(folder) if path.suffix == callback.FILE_EXTENSION]
    return {str(path) for path in files if re.match(callback.CHECKPOINT_NAME_LAST, path.stem)}
