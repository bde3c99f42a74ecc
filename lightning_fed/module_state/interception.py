"""Patches that intercept effects which no snapshot can undo: output, and the registration of hooks."""

from __future__ import annotations

import builtins
import io
import logging
import os
import re
import sys
from collections.abc import Callable, Iterable
from functools import partial
from threading import get_ident
from typing import Any, NoReturn

import torch
from torch.utils.hooks import RemovableHandle

from lightning_fed._lightning.patches import Patches

Refuse = Callable[[str], NoReturn]  # is given what the code was about to do
WARNING = re.compile(r"Warning: |^\S*lightning\S*\.py:\d+: ")  # Lightning omits the category for such paths
TENSORBOARD = "torch.utils.tensorboard.writer", "tensorboardX.writer"


def divert(patches: Patches, owner: Any, name: str, instead: Callable[..., Any]) -> None:
    """Let this thread call ``instead(original, ...)``. Other threads go on calling the original."""
    thread, original = get_ident(), getattr(owner, name)
    diverted = partial(instead, original)
    patches.set(owner, name, lambda *args, **kwargs: (diverted if get_ident() == thread else original)(*args, **kwargs))


def divert_trackers(patches: Patches, instead: Callable[..., Any], loggers: Iterable[Any] = ()) -> None:
    """The same for direct calls to W&B, TensorBoard and some of Lightning's loggers."""
    wandb, places = sys.modules.get("wandb"), [(logger, "log_metrics") for logger in loggers]
    if (run := getattr(wandb, "run", None)) is not None:
        places += [(wandb, "log"), (run, "log")]
    places += [(each.FileWriter, "add_event") for each in map(sys.modules.get, TENSORBOARD) if each is not None]
    for owner, name in (place for place in places if hasattr(*place)):  # a stub may lack it
        divert(patches, owner, name, instead)


def skip_torch_save(patches: Patches, skips: Callable[[Any], bool] = lambda path: True) -> None:
    """In this thread, ``torch.save`` does not write to a path; it opens paths without ``open``."""

    def open_unless(open_archive: Callable[[Any], Any], file: Any) -> Any:
        return open_archive(io.BytesIO() if isinstance(file, str | os.PathLike) and skips(file) else file)

    divert(patches, torch.serialization, "_open_zipfile_writer", open_unless)


def skip_checkpoint(patches: Patches, save: Any, trainer: Any, filepath: Any, *args: Any, **kwargs: Any) -> None:
    """Replaces ``Trainer.save_checkpoint``. The step's move of that file, as in an atomic save, is skipped too."""

    def move_others(move: Callable[..., None], src: Any, *args: Any, **kwargs: Any) -> None:
        if os.path.abspath(src) != os.path.abspath(filepath):
            move(src, *args, **kwargs)

    for name in ("rename", "replace"):  # which pathlib and shutil.move call
        divert(patches, os, name, move_others)


def forbid_output(patches: Patches, files: Iterable[Any], refuse: Refuse) -> None:
    """This thread may neither print, log, open a file for writing, nor write to some open files."""

    def write(original: Callable[..., Any], text: Any) -> Any:
        if text and not WARNING.search(str(text)):  # Python shows a warning only once
            refuse("prints or writes to a file")
        return original(text)

    def log(handle: Callable[..., None], logger: logging.Logger, record: logging.LogRecord) -> None:
        handle(logger, record) if logger.name == "py.warnings" else refuse("uses `logging`")

    def open_to_read(open_file: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if mode.strip("rbt"):
            refuse("writes to a file")
        return open_file(file, mode, *args, **kwargs)

    for stream in (sys.stdout, sys.stderr, *files):
        if hasattr(stream, "__dict__") and hasattr(stream, "write"):
            divert(patches, stream, "write", write)
    divert(patches, logging.Logger, "handle", log)
    for owner in (builtins, io):
        divert(patches, owner, "open", open_to_read)
    divert_trackers(patches, lambda *args, **kwargs: refuse("logs directly to W&B or TensorBoard"))


def forbid_lasting_hooks(patches: Patches, refuse: Refuse) -> None:
    """Torch's hooks must be the same when the patches end. Any that were added and not removed are removed then."""
    added: dict[int, RemovableHandle] = {}
    create, remove = RemovableHandle.__init__, RemovableHandle.remove

    def create_recorded(handle: RemovableHandle, *args: Any, **kwargs: Any) -> None:
        create(handle, *args, **kwargs)
        added[handle.id] = handle

    def remove_if_added(handle: RemovableHandle) -> None:
        if added.pop(handle.id, None) is None and handle.id in (handle.hooks_dict_ref() or ()):
            refuse("removes a hook")
        remove(handle)

    @patches.callback
    def remove_added() -> None:
        for handle in added.values():
            remove(handle)
        if added:
            refuse("registers a hook")

    patches.set(RemovableHandle, "__init__", create_recorded)
    patches.set(RemovableHandle, "remove", remove_if_added)
