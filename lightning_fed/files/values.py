"""Python values with one entry per sample or client, as arrays and lists."""

from __future__ import annotations

from collections.abc import Mapping
from os import PathLike
from typing import Any

import numpy as np
from torch import Tensor

from lightning_fed.files.client_ids import id_order


def as_array(values: Any) -> np.ndarray:
    """A list, set, tensor or pandas column as an array. Python objects get the type that they have in common."""
    if isinstance(values, Tensor):
        return values.numpy(force=True)
    array = np.asarray(sorted(values) if isinstance(values, (set, frozenset)) else values)
    return np.asarray(array.tolist()) if array.dtype == object and array.ndim == 1 and array.size else array


def as_vector(values: Any) -> np.ndarray:
    """As :func:`as_array`, with a column vector ``[S, 1]`` as ``[S]``."""
    array = as_array(values)
    return as_array(array[:, 0]) if array.shape[1:] == (1,) else array


def one_per_sample(name: str, values: Any) -> np.ndarray:
    """The group of each sample ``[S]``, from a sequence, a single column, or a mapping from sample indices.

    Raises:
        ValueError: naming the setting, if a sample has no value.
    """
    if isinstance(values, Mapping):
        by_index = {str(key): value for key, value in values.items()}
        if absent := [index for index in range(len(values)) if str(index) not in by_index]:
            raise ValueError(
                f"{name} has no key {absent[0]}, but a mapping must lead from each sample index to its value. For the "
                "sample indices of each client, use FederatedDataset(dataset, mapping)."
            )
        values = [by_index[str(index)] for index in range(len(values))]
    raw = as_array(values) if isinstance(values, Tensor) else np.asarray(values)
    if raw.dtype.kind not in "iub" and not (isinstance(values, np.ndarray) and raw.dtype.kind in "US"):
        entries = np.asarray(values, dtype=object) if raw.dtype.kind == "U" else raw  # NumPy turns NaN into "nan"
        if missing := [index for index, entry in enumerate(entries.flat) if _is_missing(entry)]:
            raise ValueError(
                f"{name} has no value for {len(missing)} samples, first for sample {missing[0]}. Fill them in, or "
                "leave those samples out."
            )
    return as_vector(raw)


def _is_missing(value: Any) -> bool:
    return not isinstance(value, str) and str(value) in ("None", "nan", "<NA>", "NaT")


def is_path_list(values: Any) -> bool:
    """Whether it is a list of strings or paths."""
    return isinstance(values, (list, tuple)) and bool(values) and all(isinstance(v, (str, PathLike)) for v in values)


def in_client_order(by_id: Mapping[Any, Any]) -> list[Any]:
    """The values of a mapping from client ids, in the order of the ids."""
    return [by_id[key] for key in sorted(by_id, key=id_order)]
