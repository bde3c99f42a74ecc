"""Patches that intercept effects which no snapshot can undo: output, and the registration of hooks."""

from __future__ import annotations

import builtins
import io
import logging
import re
import sys
from collections.abc import Callable, Iterable
from functools import partial
from threading import get_ident
from typing import Any, NoReturn

from torch.utils.hooks import RemovableHandle

from lightning_fed._lightning.patches import Patches

Refuse = Callable[[str], NoReturn]  # is given what the code was about to do
WARNING = re.compile(r"Warning: |^\S*lightning\S*\.py:\d+: ")  # Lightning omits the category for such paths


def forbid_output(patches: Patches, files: Iterable[Any], refuse: Refuse) -> None:
    """This thread may neither print, use ``logging``, open a file for writing, nor write to some open files."""
    thread, handle, open_file = get_ident(), logging.Logger.handle, builtins.open

    def write(original: Callable[..., Any], text: Any) -> Any:
        if get_ident() == thread and text and not WARNING.search(str(text)):  # Python shows a warning only once
            refuse("prints or writes to a file")
        return original(text)

    def log(logger: logging.Logger, record: logging.LogRecord) -> None:
        is_forbidden = get_ident() == thread and logger.name != "py.warnings"
        refuse("uses `logging`") if is_forbidden else handle(logger, record)

    def open_to_read(file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if get_ident() == thread and mode.strip("rbt"):
            refuse("writes to a file")
        return open_file(file, mode, *args, **kwargs)

    for stream in (sys.stdout, sys.stderr, *files):
        if hasattr(stream, "__dict__") and hasattr(stream, "write"):
            patches.set(stream, "write", partial(write, stream.write))
    patches.set(logging.Logger, "handle", log)
    for owner in (builtins, io):
        patches.set(owner, "open", open_to_read)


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
