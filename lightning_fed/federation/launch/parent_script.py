"""A script that has trained on several ranks may start another program, which trains on ranks of its own."""

from __future__ import annotations

import os

from lightning_fed.federation.launch.environment import STORE_VARIABLE

PARENT_VARIABLE = "LIGHTNING_FED_PARENT"  # the process that starts the ranks of a script, itself rank 0


def part_from_parent() -> None:
    """Forget rank 0's place in the environment if it is that of the script that has started this one.

    Lightning leaves it there, for later Trainers of the same script need it. A program that inherits it would take
    itself for that rank, and miss the others, or, if elastic, train without their clients.
    """
    process = str(os.getpid())
    if os.environ.get("LOCAL_RANK") == "0" and os.environ.get(PARENT_VARIABLE, process) != process:
        for name in ("LOCAL_RANK", "NODE_RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT", STORE_VARIABLE):
            os.environ.pop(name, None)
    if "LOCAL_RANK" not in os.environ:
        os.environ[PARENT_VARIABLE] = process
