"""The calls that the engine makes to a privacy mechanism which acts in every local step."""

from __future__ import annotations

from typing import Any, Protocol

import numpy as np


class LocalPrivacy(Protocol):
    """The points of a round at which it checks the models and accounts for them."""

    def epsilons(self) -> np.ndarray:
        """What each client has spent, ``[N]``."""

    def end_step(self) -> None:
        """Called on every rank after a joint step, before any communication."""

    def before_release(self) -> None:
        """Called before trained models are communicated or evaluated."""

    def between_rounds(self) -> None:
        """Called on every rank after a round that another one may follow."""

    def state(self) -> dict[str, Any]:
        """Public plain values for a checkpoint, equal on all ranks."""

    def load_state(self, state: dict[str, Any]) -> None:
        """Inverse of :meth:`state`."""
