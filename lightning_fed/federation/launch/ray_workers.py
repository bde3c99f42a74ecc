"""Workers of Ray Train are ranks that Ray has started: it says how many there are, and which device each has."""

from __future__ import annotations

import sys
from typing import Any

from lightning_fed._lightning import DDPStrategy

# Of Ray Train V2. That of V1 answers in any process, as if it were an only worker.
TRAINING_FUNCTION = "ray.train.v2.api.train_fn_utils"


def join_ray(strategy: DDPStrategy, on_peer_loss: str) -> bool:
    """Make a strategy's rank the worker of Ray Train that it runs in, whatever devices and plugins its Trainer has.

    Args:
        strategy: of a Trainer that is being built.
        on_peer_loss: its setting.

    Returns:
        whether it runs in one.

    Raises:
        ValueError: with fault tolerance, since Ray stops all workers when one fails.
    """
    context = worker_context()
    if context is None:
        return False
    if on_peer_loss == "drop" and context.get_world_size() > 1:
        raise ValueError(
            "on_peer_loss='drop' is not supported under Ray Train, which stops all workers when one fails. Use "
            "on_peer_loss='raise', and FailureConfig(max_failures=...) to resume from the last checkpoint "
            "(docs/guides/ray.md)."
        )
    from ray.train import lightning, torch

    strategy.cluster_environment = lightning.RayLightningEnvironment()
    strategy.set_world_ranks()
    # Read at the local rank alone; Lightning has found one CPU for all workers, or all GPUs of the machine.
    strategy.parallel_devices = [torch.get_device()] * context.get_local_world_size()
    lightning.RayDDPStrategy.register(type(strategy))  # `prepare_trainer` lets nothing else pass
    return True


def worker_context() -> Any:
    """What Ray Train tells its worker; None in any other process."""
    if TRAINING_FUNCTION not in sys.modules:
        return None
    try:
        return sys.modules[TRAINING_FUNCTION].get_context()
    except (DeprecationWarning, RuntimeError):  # in a trial of Ray Tune, and outside of Ray
        return None
