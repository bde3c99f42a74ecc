"""Which arguments of Lightning's ``DDPStrategy`` apply to a federated strategy."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from lightning_fed._lightning import Accelerator, CheckpointIO, ClusterEnvironment, Precision
from lightning_fed.checks import check_kinds, given

COMPONENTS: dict[str, type | tuple[type, ...]] = {
    "accelerator": Accelerator,
    "parallel_devices": (list, tuple),
    "cluster_environment": ClusterEnvironment,
    "checkpoint_io": CheckpointIO,
    "precision_plugin": Precision,
}
WRAPPER_ARGUMENTS = {
    "ddp_comm_state",
    "ddp_comm_hook",
    "ddp_comm_wrapper",
    "model_averaging_period",
    *inspect.signature(DistributedDataParallel).parameters,
}


def check_components(components: Mapping[str, Any]) -> None:
    """Check the types of the arguments that are passed on to ``DDPStrategy``.

    Raises:
        ValueError: naming the argument and the expected type.
    """
    for name, value in given(**components).items():
        check_kinds(COMPONENTS[name], **{name: value})
    for device in components.get("parallel_devices") or ():
        check_kinds(torch.device, parallel_devices=device)


def reject_wrapper_arguments(names: Iterable[str]) -> None:
    """Explain why arguments such as ``find_unused_parameters`` are not accepted.

    Raises:
        TypeError: naming the argument.
    """
    if found := WRAPPER_ARGUMENTS.intersection(names):
        raise TypeError(
            f"{min(found)!r} configures DistributedDataParallel, which federated strategies do not use. "
            "Remove the argument."
        )
