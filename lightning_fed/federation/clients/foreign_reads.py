"""Warns if a step builds an object that clients share from the one that another client's step has left.

Steps often store such an object only for their own use, as a distribution or a model's output, which is harmless.
"""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Collection
from contextlib import suppress

from torch import nn

from lightning_fed._lightning.patches import Patches
from lightning_fed.module_state.shared_values import is_users
from lightning_fed.module_state.watched_attributes import watch_attribute

WATCHED_TURNS, SUSPICIOUS_TURNS = 8, 2  # of each attribute; a cache may be replaced once


class ForeignReads:
    """After a turn has replaced attributes, watches whether the joint step's next turn reads them before it does so."""

    def __init__(self, module: nn.Module) -> None:
        self._module, self._patches = module, Patches()
        self._left: dict[tuple[int, str], tuple[str, object]] = {}  # by owner's id and key, the path and the object
        self._read: set[str] = set()
        self._watched, self._suspicious = Counter[str](), Counter[str]()

    def end_turn(self, replaced: Collection[str]) -> None:
        """``replaced`` has the paths of the shared attributes that the turn has changed."""
        rebuilt = sorted(self._read.intersection(replaced))
        self.close()
        self._suspicious.update(rebuilt)
        for path in (path for path in rebuilt if self._suspicious[path] == SUSPICIOUS_TURNS):
            warnings.warn(
                f"Training steps read {path!r} and then replace it, but clients cannot own such an object, so each "
                "reads what another client has stored. Keep its numbers in a plain dictionary, a list or a tensor.",
                stacklevel=1,
            )
        for path in (path for path in replaced if self._watched[path] < WATCHED_TURNS):
            parent, _, key = path.rpartition(".")
            with suppress(AttributeError):  # it is not in a layer
                owner = self._module.get_submodule(parent)
                if is_users(type(owner).__module__):
                    self._left[id(owner), key] = path, stored(owner, key)
                    self._watched[path] += 1
                    watch_attribute(type(owner), key, self._note, self._patches)

    def _note(self, owner: nn.Module, key: str) -> None:
        if (left := self._left.get((id(owner), key))) and left[1] is stored(owner, key):
            self._read.add(left[0])

    def close(self) -> None:
        self._patches.close()
        self._left, self._read = {}, set()


def stored(owner: nn.Module, key: str) -> object:
    return vars(owner).get(key, owner._modules.get(key))
