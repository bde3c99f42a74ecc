"""A setting that is a function is described by the constants in its bytecode, which differ between Python versions."""

import re
from collections.abc import Mapping
from typing import Any

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.checkpoints.descriptions import matches
from lightning_fed.federation.checkpoints.settings import is_default

CONSTANTS = re.compile(r"(?<=[\w>])\[[^\[\]]*\]")  # as in `schedule[10, 0.1]`


def without_constants(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: without_constants(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [*map(without_constants, value)]
    return CONSTANTS.sub("", value) if isinstance(value, str) else value


def accept_other_constants(saved: Mapping[str, Any], current: Mapping[str, Any], checkpoint: str) -> dict[str, Any]:
    """The current value of each setting that differs from the saved one only in such constants, with a warning."""
    accepted = {
        name: value
        for name, value in current.items()
        if name in saved
        and not matches(saved[name], value, is_default)
        and matches(without_constants(saved[name]), without_constants(value), is_default)
    }
    for name, value in accepted.items():
        rank_zero_warn(
            f"the checkpoint {checkpoint!r} has {name}={saved[name]!r}, but this run has {value!r}. The numbers in "
            "brackets are constants of a function, which another Python version may compile differently, so the run "
            "resumes. Make sure that you have not changed the function."
        )
    return accepted
