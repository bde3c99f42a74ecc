"""Reads the label, or a column's value, of every sample in a dataset. S = samples."""

from __future__ import annotations

import reprlib
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch.utils.data import Dataset, Subset, TensorDataset


def labels_of(dataset: Dataset[Any]) -> np.ndarray:
    """The class of each sample of a data set.

    Looks for ``dataset.targets`` or ``dataset.labels``, the last tensor of a ``TensorDataset``, the labels behind a
    ``Subset``, the column ``"label"`` or ``"labels"``; else reads every sample and takes its last element, or its
    ``"label"`` or ``"labels"``.

    Returns:
        int64 ``[S]``.

    Raises:
        ValueError: if they are not one integer per sample.
    """
    name = type(dataset).__name__
    if isinstance(dataset, Subset):
        labels: np.ndarray = labels_of(dataset.dataset)[np.asarray(dataset.indices)]
        return labels
    if isinstance(dataset, TensorDataset):
        return as_labels(dataset.tensors[-1], f"the last tensor of {name}")
    for attribute in ("targets", "labels"):
        if hasattr(dataset, attribute):
            return as_labels(getattr(dataset, attribute), f"{name}.{attribute}")
    if columns := getattr(dataset, "column_names", None):
        column = "labels" if "labels" in columns and "label" not in columns else "label"
        return as_labels(column_of(dataset, column), f"column {column!r}")
    samples = range(len(dataset))  # type: ignore[arg-type]
    return as_labels([label_of(dataset[sample]) for sample in samples], f"the labels read from {name}")


def column_of(dataset: Any, column: str) -> np.ndarray:
    """One column of a data set: of HuggingFace's ``datasets``, or what samples that are mappings hold under this key.

    Of HuggingFace's nothing else is read, so images stay closed. Others are read sample by sample.

    Returns:
        The value of each sample, ``[S]``.

    Raises:
        ValueError: if there is no such column, naming those that there are, or it has not one value for each sample.
    """
    if isinstance(dataset, Subset):
        values: np.ndarray = column_of(dataset.dataset, column)[np.asarray(dataset.indices)]
        return values
    is_table = hasattr(dataset, "column_names")
    columns = dataset.column_names if is_table else dataset[0] if isinstance(dataset[0], Mapping) else ()
    if column not in columns:
        way_out = f"name one of {', '.join(columns)}" if columns else "its samples are not mappings"
        raise ValueError(f"{type(dataset).__name__} has no column {column!r}: {way_out}.")
    if is_table:
        values = dataset.select_columns(column).with_format("numpy")[:][column]
    else:
        values = np.asarray([dataset[sample][column] for sample in range(len(dataset))])
    listed = values.tolist()
    if listed and isinstance(listed[0], (list, dict, np.ndarray)):
        raise ValueError(f"column {column!r} holds a {type(listed[0]).__name__} per sample, not one value.")
    if missing := sum(value is None or value != value for value in listed):
        raise ValueError(f"column {column!r} has no value in {missing} of {len(values)} samples: leave them out.")
    return values


def label_of(sample: Any) -> Any:
    """The label in one sample: a mapping's ``"label"`` or ``"labels"``, or the last element of a tuple."""
    if isinstance(sample, Mapping):
        return sample.get("label", sample.get("labels"))
    return sample[-1] if isinstance(sample, (tuple, list)) else None


def as_labels(labels: Any, source: str) -> np.ndarray:
    """An int64 array ``[S]``; refuses anything else, naming its source."""
    array = labels.numpy(force=True) if isinstance(labels, torch.Tensor) else np.asarray(labels)
    if array.ndim != 1 or array.dtype.kind not in "iub":
        raise ValueError(
            f"{source}: {reprlib.repr(labels)} has shape {array.shape} and type {array.dtype}, but a partition by "
            "label needs one integer per sample. Pass labels=..., or use a partitioner that needs none (IID, "
            "QuantitySkew, ByAttribute, ByColumn)."
        )
    return np.asarray(array, dtype=np.int64)


def one_for_each(labels: Any, num_samples: int) -> np.ndarray:
    """Labels that were given as a setting, int64 ``[S]``.

    Raises:
        ValueError: if they are not one integer for each sample.
    """
    array = as_labels(labels, "labels")
    if len(array) != num_samples:
        raise ValueError(f"got {len(array)} labels for {num_samples} training samples. Pass one label per sample.")
    return array
