"""Notices a scheduler that changes weights while the module is one client of several."""

from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.steps.callback_state import fingerprints


def watch_scheduler_writes(local: Any, patches: Patches) -> None:
    """Compare the weights around the user's schedulers, in the first step of the rounds 0, 1, 2, 4, 8 and so on."""
    module, position = local.module, local.federation.position

    def update(run: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        joint = position.joint_batch
        if joint.index or joint.round & (joint.round - 1) or local.bank.bound is None:
            return run(*args, **kwargs)
        before = fingerprints(local.bank.parameters)
        run(*args, **kwargs)
        if fingerprints(local.bank.parameters) != before:
            rank_zero_warn(
                "A scheduler or lr_scheduler_step changes weights. It runs once per Trainer step, so this reaches only "
                "one client of each rank. Change them in the module's on_train_batch_end, which runs for each client."
            )

    patches.wrap(module.trainer.fit_loop.epoch_loop, "_update_learning_rates", update)
