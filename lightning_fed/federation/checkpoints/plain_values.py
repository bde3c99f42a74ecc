"""Files are read as plain values: tensors, numbers, text and containers of them. Nothing that a file holds is run.

NumPy's numbers are numbers too, wherever torch loads a file: one comes out of every sweep over ``np.logspace``.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from errno import EINVAL
from pickle import UnpicklingError
from typing import Any

import numpy as np
import torch

from lightning_fed._lightning import rank_zero_warn
from lightning_fed._lightning.patches import ACTIVE, Patch

_read_number: Any = np.float64().__reduce__()[0]
_KINDS = {type(np.dtype(kind)) for kind in np.typecodes["AllInteger"] + "?efd"}
torch.serialization.add_safe_globals([_read_number, np.dtype, *_KINDS])


def loads_weights_only(weights_only: bool | None) -> bool:
    """True unless the user has opted out: by the argument or, if that is None, by torch's environment variable."""
    if weights_only is None:
        return os.environ.get("TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD") not in ("1", "y", "yes", "true")
    return weights_only is not False


@contextmanager
def plain_values(path: str | os.PathLike[str]) -> Iterator[None]:
    """Inside, a file is loaded with torch's ``weights_only=True``; a refusal names the class and the way out.

    Raises:
        ValueError: if the file holds other objects, or cannot be read.
    """
    try:
        yield
    except UnpicklingError as error:
        found = re.search(r"GLOBAL (\S+)|<class '([^']+)'>", str(error))
        name = found[1] or found[2] if found else "a class"
        raise ValueError(
            f"The file {os.fspath(path)!r} contains an object of type {name}, and loading it could run code. If you "
            f"trust the file, call torch.serialization.add_safe_globals([{name}]) first, or pass weights_only=False "
            "beside the Trainer's ckpt_path. To avoid this, pass only numbers, strings and lists to "
            "save_hyperparameters, and keep nothing else in the state of schedulers and callbacks."
        ) from None
    except Exception as error:  # damaged bytes lead torch to errors of all kinds, also to places before the file
        if isinstance(error, OSError) and error.errno != EINVAL:
            raise
        raise ValueError(
            f"the file {os.fspath(path)!r} is damaged, or was not written by torch.save ({type(error).__name__}: "
            f"{error}): restore it from a copy."
        ) from error


def leaving_out(trainer: object) -> AbstractContextManager[None]:
    """Inside, a Trainer is pickled as None if its class is patched. It is during a fit, and cannot be pickled then."""
    return Patch(trainer, "__reduce_ex__", pickled_as_none) if (id(trainer), "__class__") in ACTIVE else nullcontext()


def pickled_as_none(protocol: int) -> tuple[Any, ...]:
    rank_zero_warn(
        "The checkpoint refers to the Trainer, as through a callback among the saved hyperparameters. It holds None in "
        "that place."
    )
    return type(None), ()
