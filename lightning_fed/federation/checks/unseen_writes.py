"""Notices an epoch hook's write that misses the clients, because the model that it sees is not made from theirs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.module_state.checksums import fingerprint


def watch_unseen_writes(trainer: Trainer, federation: Any, patches: Patches) -> None:
    """For a strategy without a global model. Warn of an in-place write that leaves a tensor as it was."""

    def examine(run_hooks: Callable[[], None]) -> None:
        rows, buffers = federation.bank.rows, federation.bank.buffers
        named = zip((*rows.names, *buffers.names), (*rows.tensors, *buffers.tensors)) if federation.round else ()
        before = [(name, each, each._version, fingerprint(each)) for name, each in named if not each.is_inference()]
        run_hooks()
        for name, tensor, version, values in before:
            if tensor._version != version and fingerprint(tensor) == values:
                rank_zero_warn(
                    f"An epoch hook's write to {name!r} reaches no client: {type(federation.algorithm).__name__} has "
                    "no global model, and the one that the hook sees had these values already. To reset or constrain "
                    "each client's own, use on_train_batch_start."
                )
                return

    for name in ("on_advance_start", "on_advance_end"):
        patches.wrap(trainer.fit_loop, name, examine)
