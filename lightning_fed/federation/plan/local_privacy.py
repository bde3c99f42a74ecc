"""The calls that the engine makes to a privacy mechanism which acts in every local step."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from lightning_fed.federation.plan.joint_batch import ClientBatch, JointBatch


class LocalPrivacy(Protocol):
    """It loads the minibatches and computes the gradients. What training steps log is discarded."""

    @property
    def seed(self) -> int:
        """Replaces the federation's seed in local steps."""

    def begin_step(self, joint: JointBatch) -> None:
        """Called on every rank before a joint step."""

    def record_minibatches(self, joint: JointBatch) -> None:
        """Called when the minibatches arrive, and after the transfer hooks, which alone may change them."""

    def training_step(self, part: ClientBatch, step: Callable[..., Any], batch: Any, *args: Any, **kwargs: Any) -> Any:
        """Run the user's ``step``, and return a loss whose gradient is private."""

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
