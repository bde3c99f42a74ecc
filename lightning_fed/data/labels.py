"""Reads the label, or a column's value, of every sample in a dataset. S = samples."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
from torch.utils.data import Dataset, IterableDataset, Subset, TensorDataset

from lightning_fed._lightning import isolate_rng
from lightning_fed.files.client_ids import client_numbers
from lightning_fed.files.values import as_array, as_vector


def labels_of(dataset: Dataset[Any]) -> np.ndarray:
    """The class of each sample of a data set.

    Looks for ``dataset.targets`` or ``dataset.labels``, the last tensor of a ``TensorDataset``, the labels behind a
    ``Subset``, the column ``"label"`` or ``"labels"``; else reads every sample and takes its last element, or its
    ``"label"`` or ``"labels"``. In ``(x, y, index)`` or ``(x, y, path)`` it is y.

    Returns:
        int64 ``[S]``.

    Raises:
        ValueError: if they are not one class per sample.
    """
    name = type(dataset).__name__
    if isinstance(dataset, Subset):
        labels: np.ndarray = labels_of(dataset.dataset)[np.asarray(dataset.indices)]
        return labels
    if isinstance(dataset, TensorDataset):
        place = _class_position(tensors := _elements(dataset.tensors, 1), name)
        return as_labels(tensors[place], f"{'the last tensor' if place == -1 else 'a tensor'} of {name}")
    for attribute in ("targets", "labels"):
        if hasattr(dataset, attribute):
            labels = as_labels(getattr(dataset, attribute), f"{name}.{attribute}")
            if are_outdated(labels, dataset):
                warnings.warn(
                    f"Classes are read from {name}.{attribute}, but the dataset has another length, or its "
                    "target_transform merges classes. Assign the samples' actual labels to that attribute, and remove "
                    "the transform.",
                    stacklevel=1,
                )
            return labels
    if columns := getattr(dataset, "column_names", None):
        column = "labels" if "labels" in columns and "label" not in columns else "label"
        return as_labels(column_of(dataset, column), f"column {column!r}")
    samples = range(len(dataset))  # type: ignore[arg-type]
    columns = scalar_columns(dataset[sample] for sample in samples)
    return as_labels(columns[_class_position(columns, name)], f"the labels read from {name}")


def are_outdated(labels: np.ndarray, dataset: Any) -> bool:
    """They are used even so, since a checkpoint resumes only with the partition that it was trained on."""
    with suppress(Exception), isolate_rng(include_cuda=False):  # there may be no transform, or it returns vectors
        classes = np.unique(labels).tolist()
        return len(labels) != len(dataset) or len({int(dataset.target_transform(y)) for y in classes}) < len(classes)
    return False


def labels_in_batches(batches: Iterable[Any], source: str) -> np.ndarray:
    """The same for the samples of some minibatches; ``source`` names them in errors."""
    parts = [[_if_flat(element, 1) for element in _elements(batch, 1)] for batch in batches]
    columns = [None if any(part is None for part in column) else np.concatenate(column) for column in zip(*parts)]
    # Clients that have different classes would number words differently.
    return as_labels(columns[_class_position(columns, source)], source, allows_words=False)


def scalar_columns(samples: Iterable[Any]) -> list[list[Any]]:
    """The values at each position of some samples, counted from the end; None for those that are not scalars."""
    rows = [[_if_flat(element, 0) for element in reversed(_elements(sample, 0))] for sample in samples]
    return [list(column) for column in zip(*rows)][::-1] or [[]]


def label_position(columns: Sequence[Any], source: str) -> int:
    """Which element of a sample is its label, counted from the end: the last, unless that is an index or a name.

    Args:
        columns: the values of each element over the samples.
        source: names the samples in errors.

    Raises:
        ValueError: if the last element is an index, and it is not clear which of the others is the label.
    """
    if len(columns) < 3:
        return -1
    arrays = {place: _if_flat(columns[place], 1) for place in range(1 - len(columns), 0)}
    integers = {place: array for place, array in arrays.items() if array is not None and array.dtype.kind in "iub"}
    repeating = [place for place, array in integers.items() if len(np.unique(array)) < len(array)]
    last = arrays[-1]
    if last is None or len(last) < 2 or -1 in repeating or last.dtype.kind not in "iuUS":
        return -1
    is_index = -1 in integers and bool((last[1:] > last[:-1]).all())
    candidates = repeating or [place for place in integers if place != -1 and is_index]
    if len(candidates) == 1:
        return candidates[0]
    if candidates or is_index:
        raise ValueError(
            f"{source}: the last of a sample's {len(columns)} elements is an index or a name, and it is not clear "
            "which is the class. Pass labels=..., or return samples as mappings with the key 'label'."
        )
    if -1 in integers:
        problem = f"{source}: a sample's last element is taken as its class, but never repeats and may be an index."
        warnings.warn(f"{problem} Pass labels=..., or return samples as mappings with the key 'label'.", stacklevel=2)
    return -1


def _class_position(columns: Sequence[Any], source: str) -> int:
    """As :func:`label_position`, but floats or a column vector after integers are ambiguous: they may be weights."""
    place = label_position(columns, source)
    are_integers = [(flat := _if_flat(column, 1)) is not None and flat.dtype.kind in "iub" for column in columns[1:]]
    if any(are_integers) and not are_integers[place]:
        raise ValueError(
            f"{source}: the last of a sample's {len(columns)} elements is not one integer, but an earlier one is, so "
            "it is not clear which is the class. Pass labels=..., or return samples as mappings with the key 'label'."
        )
    return place


def _elements(sample: Any, ndim: int) -> Sequence[Any]:
    """Those of a sample (``ndim=0``) or a minibatch (1). The last loses a trailing dimension of size one."""
    elements = [*sample] if isinstance(sample, (tuple, list)) else [label_of(sample)]
    is_column = elements and getattr(elements[-1], "shape", ())[ndim:] == (1,)
    # After a scalar, which may be the label, it may be a weight or a group.
    if is_column and all(_if_flat(element, ndim) is None for element in elements[1:-1]):
        elements[-1] = elements[-1][..., 0]
    elif len(elements) == 3 and getattr(elements[1], "shape", ())[ndim:] == (1,):  # (x, y, index) with a column y
        y, last = (_if_flat(element, ndim) for element in (elements[1][..., 0], elements[2]))
        if y is not None and last is not None and last.dtype.kind in "iu" and _are_whole(y):
            elements[1] = y.astype(np.int64)
    return elements


def _are_whole(array: np.ndarray) -> bool:
    kind = array.dtype.kind
    return kind in "iub" or (kind == "f" and bool((np.isfinite(array) & (array == array.round())).all()))


def _if_flat(value: Any, ndim: int) -> np.ndarray | None:
    """Integers, floats or strings with so many dimensions as an array; None for anything else, such as an image."""
    first = value[0] if ndim and isinstance(value, (tuple, list)) and value else value
    if not (np.isscalar(first) or hasattr(first, "ndim")) or getattr(value, "ndim", ndim) != ndim:
        return None
    try:
        array = as_array(value)
    except (TypeError, ValueError):  # a type that NumPy lacks, or entries of different shapes
        return None
    return array if array.ndim == ndim else None


def is_own_table(dataset: Any) -> bool:
    """Whether it is a ``Table``, whose module needs pyarrow. A user's dataset may have ``groups`` of its own."""
    return hasattr(dataset, "column_names") and all(callable(getattr(dataset, n, None)) for n in ("groups", "find"))


def has_column(dataset: Any, column: str) -> bool:
    """Whether :func:`column_of` finds this column."""
    if isinstance(dataset, Subset):
        return has_column(dataset.dataset, column)
    if is_own_table(dataset):
        return dataset.find(column) is not None
    if isinstance(dataset, IterableDataset) or not hasattr(dataset, "__len__") or not len(dataset):
        return False
    if hasattr(dataset, "column_names"):
        return column in dataset.column_names
    return isinstance(sample := dataset[0], Mapping) and column in sample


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
    if is_own_table(dataset):
        return dataset.groups(column)
    is_table = hasattr(dataset, "column_names")
    columns = dataset.column_names if is_table else dataset[0] if isinstance(dataset[0], Mapping) else ()
    if column not in columns:
        way_out = f"name one of {', '.join(columns)}" if columns else "its samples are not mappings"
        raise ValueError(f"{type(dataset).__name__} has no column {column!r}: {way_out}.")
    if is_table:
        values = dataset.select_columns(column).with_format("numpy")[:][column]
    else:
        values = np.asarray([dataset[sample][column] for sample in range(len(dataset))])
    values = values[:, 0] if values.shape[1:] == (1,) else values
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


def as_labels(labels: Any, source: str, *, allows_words: bool = True) -> np.ndarray:
    """Classes as int64 ``[S]``, from a vector or a column vector. Words are numbered in their sorted order.

    Raises:
        ValueError: naming the source, for anything else, such as measurements or file names.
    """
    array = as_vector(labels)
    if array.ndim == 1 and array.dtype.kind in "iub":
        return np.asarray(array, dtype=np.int64)
    if array.ndim == 1 and array.size and array.dtype.kind in "fUS":
        values, positions = np.unique(array, return_inverse=True)
        if array.dtype.kind == "f":
            if (values == values.round()).all() and np.abs(values).max() < 2 * len(values):
                return array.astype(np.int64)
        elif allows_words and len(values) < len(array) and not any(map(_is_no_class, values.tolist())):
            numbers = client_numbers(values.tolist())
            return np.array([numbers[word] for word in values.tolist()], dtype=np.int64)[positions]
    shown = "the array" if array.ndim and array.size else f"{labels!r:.20}" if array.dtype != object else "the value"
    raise ValueError(
        f"{source}: {shown} has shape {array.shape} and type {array.dtype}, but a partition by label needs "
        f"{'a class name or ' * allows_words}one integer per sample. Pass labels=..., or use a partitioner that needs "
        "none (IID, QuantitySkew, ByAttribute, ByColumn)."
    )


def _is_no_class(word: str | bytes) -> bool:
    """Whether it is a missing value or a measurement in text form."""
    return re.fullmatch(r"|nan|-?\d*[.,]\d+", str(word)) is not None


def one_for_each(labels: Any, num_samples: int) -> np.ndarray:
    """Labels that were given as a setting, int64 ``[S]``.

    Raises:
        ValueError: if they are not one integer for each sample.
    """
    array = as_labels(labels, "labels")
    if len(array) != num_samples:
        raise ValueError(f"got {len(array)} labels for {num_samples} training samples. Pass one label per sample.")
    return array
