"""Returns state from forked or spawned ranks to the process that started them.

Lightning returns only the module's weights and the logged metrics. The clients' state stays in the ranks.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from lightning_fed._lightning import Trainer

KEY = "lightning_fed"


def with_worker_results(launcher: Any) -> Any:
    """Make a multiprocessing launcher also carry the strategy's ``worker_results``; others stay as they are."""
    if hasattr(launcher, "get_extra_results"):
        vars(launcher).update(
            get_extra_results=partial(collect, launcher), update_main_process_results=partial(take, launcher)
        )
    return launcher


def collect(launcher: Any, trainer: Trainer) -> dict[str, Any]:
    strategy: Any = trainer.strategy
    return {**type(launcher).get_extra_results(launcher, trainer), KEY: strategy._worker_results()}


def take(launcher: Any, trainer: Trainer, extra: dict[str, Any]) -> None:
    strategy: Any = trainer.strategy
    type(launcher).update_main_process_results(launcher, trainer, extra)
    strategy._take_worker_results(trainer, extra[KEY])
