"""What a check must leave as it found it."""

from __future__ import annotations

import logging
import os
import random
import sys
import tempfile
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import torch

from lightning_fed._lightning import FABRIC_PACKAGE, PACKAGE
from lightning_fed._lightning.patches import Patch


@contextmanager
def leaving_no_trace() -> Iterator[Path]:
    """Let small trainings run fast and silently, and put back what they change in this process.

    Yields:
        a directory for files, which is deleted afterwards.
    """
    environment, dtype, threads = dict(os.environ), torch.get_default_dtype(), torch.get_num_threads()
    states = random.getstate(), np.random.get_state(), torch.get_rng_state()
    loggers = [logging.getLogger(name) for name in (PACKAGE, FABRIC_PACKAGE)]
    levels = [logger.level for logger in loggers]
    with (
        tempfile.TemporaryDirectory(prefix="check_algorithm-") as directory,
        warnings.catch_warnings(),
        # Each Trainer would scan all installed packages for callbacks to add, a quarter of the time of a fit.
        Patch(sys.modules[f"{FABRIC_PACKAGE}.utilities.registry"], "entry_points", lambda **_: ()),
    ):
        warnings.filterwarnings(
            "ignore", module=r"(lightning|torch)\."
        )  # workers, deprecations; not what this package says
        warnings.filterwarnings("ignore", ".* is multi-threaded, use of fork", DeprecationWarning)  # see ranks.py
        warnings.filterwarnings("ignore", "a checkpoint within a round")  # the check saves one on purpose
        for logger in loggers:
            logger.setLevel(logging.WARNING)
        torch.set_num_threads(1)  # more of them only get into each other's way
        try:
            yield Path(directory)
        finally:
            for logger, level in zip(loggers, levels):
                logger.setLevel(level)
            os.environ.clear()
            os.environ.update(environment)
            torch.set_default_dtype(dtype)
            torch.set_num_threads(threads)
            random.setstate(states[0])
            np.random.set_state(states[1])
            torch.set_rng_state(states[2])
