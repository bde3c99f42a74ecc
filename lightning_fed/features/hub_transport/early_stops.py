"""Keeps a fit stopped when the launcher restarts a program whose fit has already stopped early."""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import Trainer
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.federation import Federation
from lightning_fed.hub.membership import RUN_FILE_VARIABLE

KEY = "stopped_fit"

_fits = itertools.count()


def remember_early_stop(trainer: Trainer, federation: Federation, patches: Patches) -> None:
    """Save ``trainer.should_stop``, which Lightning does not, and restore it in the same fit of the same launch.

    Any other fit that resumes from the checkpoint trains on, as usual.
    """
    if RUN_FILE_VARIABLE not in os.environ or trainer.state.fn != "fit":
        return
    connector, fit = trainer._checkpoint_connector, f"{os.environ['TORCHELASTIC_RUN_ID']}/{next(_fits)}"

    def dump(original: Callable[..., dict[str, Any]], *args: Any, **kwargs: Any) -> dict[str, Any]:
        return original(*args, **kwargs) | ({KEY: fit} if trainer.should_stop else {})

    def restore(original: Callable[[], None]) -> None:
        original()
        has_stopped = connector._loaded_checkpoint.get(KEY) == fit and not federation.joint_index
        if not federation.ranks.is_elastic and any(federation.ranks.gather_plain(has_stopped)):
            trainer.should_stop = True  # also at a site whose launcher is new

    patches.wrap(connector, "dump_checkpoint", dump)
    patches.wrap(connector, "restore_training_state", restore)
