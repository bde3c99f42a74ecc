"""The values that a step sets while it installs a hook or replaces a method, neither of which a checkpoint can hold."""

from __future__ import annotations

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.change_detector import wraps_layer
from lightning_fed.federation.clients.places import CONTENTS, Place


class HookValues:
    """Decides which of them checkpoints omit, so that a resumed fit installs the hook again.

    Attributes:
        omitted: the names of flags, of replaced methods, and of objects that hooks have captured.
        saved: the other names, until a checkpoint has warned of them.
        handles: the names of the hooks' handles that this joint step has stored.
    """

    def __init__(self) -> None:
        self.omitted: set[str] = set()
        self.saved: set[str] = set()
        self.handles: set[str] = set()
        self._may_be_state: set[str] = set()  # omitted, although they may record more than the installation
        self._first_flags: dict[int, str] = {}  # by the id of their owner

    def add(self, place: Place, is_captured: bool) -> None:
        is_flag = type(place.stored) is bool
        (self.omitted if is_captured or is_flag or wraps_layer(place) else self.saved).add(place.name)
        first = self._first_flags.setdefault(id(place.owner), place.name) if is_flag else place.name
        if is_captured or first != place.name:
            self._may_be_state |= {first.removesuffix(CONTENTS), place.name.removesuffix(CONTENTS)}

    def warn(self) -> None:
        """A checkpoint is being saved; say once what a fit that resumes from it may get wrong."""
        problem = "A training step has installed a hook or replaced a method, which checkpoints cannot hold."
        if self._may_be_state:
            rank_zero_warn(
                f"{problem} A resumed fit installs it again, and so resets {sorted(self._may_be_state)}. If later "
                "steps depend on their values, install it in __init__ instead."
            )
        elif self.saved and not self.omitted:
            rank_zero_warn(
                f"{problem} If one of {sorted(self.saved)} records that, a resumed fit omits it. Record it in a bool "
                "instead."
            )
        self.saved, self._may_be_state = set(), set()
