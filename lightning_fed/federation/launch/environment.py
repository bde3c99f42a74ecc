"""What the launcher and the Trainer of a rank tell each other."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import torch

START_TIMEOUT = 60.0  # seconds for which fault-tolerant ranks wait for the others to start
STORE_VARIABLE = "LIGHTNING_FED_STORE"
_interrupted: set[int] = set()  # process ids, since a fork inherits it
SITES_VARIABLE = "LIGHTNING_FED_SITES"  # the number of ranks of each site, such as "1,1,2"


def expect_return() -> None:
    """This process is ending early, as after SIGTERM, so the next process of its rank continues the same program."""
    _interrupted.add(os.getpid())


def is_ending_normally() -> bool:
    """At exit: whether neither an exception nor a signal has ended the program."""
    return not hasattr(sys, "last_value") and os.getpid() not in _interrupted


def devices_of_site(devices: list[torch.device], num_ranks: int) -> list[torch.device]:
    """One device for each rank that the launcher has started here, so that all sites can run the same program.

    Raises:
        ValueError: if there are too few GPUs.
    """
    if devices[0].type == "cpu":
        return devices[:1] * num_ranks
    if len(devices) < num_ranks:
        raise ValueError(
            f"This site was launched with {num_ranks} ranks, but its Trainer has {len(devices)} devices. Set "
            "devices='auto', or launch fewer ranks."
        )
    return devices[:num_ranks]
