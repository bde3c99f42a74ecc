"""The values that a step sets while it installs a hook or replaces a method, neither of which a checkpoint can hold."""

from __future__ import annotations

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.change_detector import wraps_layer
from lightning_fed.federation.clients.places import CONTENTS, Place
from lightning_fed.module_state.installed_hooks import InstalledHooks


class HookValues:
    """Decides which of them checkpoints omit, so that a resumed fit installs the hook again.

    Attributes:
        saved: the other names, until a checkpoint has warned of them.
        handles: the names of the hooks' handles that this joint step has stored.
    """

    def __init__(self, hooks: InstalledHooks) -> None:
        self._hooks = hooks
        self.saved: set[str] = set()
        self.handles: set[str] = set()
        self._hooks_of: dict[str, set[int]] = {}  # their ids, by the name of what was set with them
        self._may_be_state: set[str] = set()  # omitted, although they may record more than the installation

    @property
    def omitted(self) -> set[str]:
        """The names of replaced methods, flags and captured objects, unless their hooks were removed or repeated."""
        return {name for name, ids in self._hooks_of.items() if not ids or self._hooks.are_unique(ids)}

    def add(self, place: Place, is_captured: bool, hook_ids: set[int]) -> None:
        """A turn has changed a place for the first time, and has installed these hooks or replaced a method."""
        if is_captured or type(place.stored) is bool:
            if is_captured or not type(place.owner).__module__.startswith("transformers."):  # whose flags only guard
                self._may_be_state.add(place.name)
        elif not wraps_layer(place):
            self.saved.add(place.name)
            return
        self._hooks_of[place.name] = hook_ids

    def after_change(self, place: Place) -> None:
        """A flag that was reset may guard a new installation."""
        if self._hooks_of.get(place.name):
            self._hooks_of[place.name] = self._hooks_of[place.name] | self._hooks.new_in(place.owner)

    def warn(self) -> None:
        """A checkpoint is being saved; say once what a fit that resumes from it may get wrong."""
        problem = "A training step has installed a hook or replaced a method, which checkpoints cannot hold."
        if reset := sorted(name.removesuffix(CONTENTS) for name in self._may_be_state & self.omitted):
            rank_zero_warn(
                f"{problem} A resumed fit installs it again, and so resets {reset}. If these do more than record "
                "the installation, install it in __init__ instead."
            )
        elif self.saved and not self._hooks_of:
            rank_zero_warn(
                f"{problem} If one of {sorted(self.saved)} records that, a resumed fit omits it. Record it in a bool "
                "instead."
            )
        self.saved, self._may_be_state = set(), self._may_be_state - self.omitted
