"""Checkpoints that are saved after an exception between two steps, where Lightning would count one of them twice."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.federation import Federation

BETWEEN_STEPS = "interrupted_between_steps"


def mark_interruption(checkpoint: dict[str, Any], federation: Federation) -> None:
    """Take back the step that Lightning has loaded or announced, but that has not begun."""
    checkpoint[BETWEEN_STEPS] = True
    progress = checkpoint["loops"]["fit_loop"]["epoch_loop.batch_progress"]
    current, joint = progress["current"], federation.position.joint_batch
    is_announced = current["ready"] > current["started"] == current["processed"]
    current["ready"] -= is_announced
    progress["total"]["ready"] -= is_announced
    if (joint.round, joint.index) == (federation.round, federation.joint_index):
        progress["is_last_batch"] = False


def continue_after_interruption(checkpoint: dict[str, Any], loop: Any, patches: Patches) -> None:
    """Keep Lightning from repeating what follows the last step's validation."""

    def advance(run: Callable[[Any], None], fetcher: Any) -> None:
        once.close()
        if loop.restarted_on_last and not loop.val_loop.restarted_mid_evaluation:
            loop.restarting = False
        run(fetcher)

    if checkpoint.get(BETWEEN_STEPS):
        (once := patches.enter_context(Patches())).wrap(loop, "advance", advance)
