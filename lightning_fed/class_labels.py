"""Brings the labels and logits of a minibatch into one form. Shapes: B = samples, K = classes."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch._C._functorch import is_functorch_wrapped_tensor

LABEL_KEYS = ("label", "labels", "y", "target", "targets")


def labels_in(batch: Any, key: int | str | None) -> Tensor:
    """The entry of a tuple, a mapping or an object that holds its labels, ``[B]`` or ``[B, 1]``."""
    if isinstance(batch, (tuple, list)):
        entries: Mapping[Any, Any] = dict(enumerate(batch))
        key = key % len(batch) if isinstance(key, int) and -len(batch) <= key < 0 else key
    else:
        entries = batch if isinstance(batch, Mapping) else {n: getattr(batch, str(n), None) for n in (*LABEL_KEYS, key)}
    found = {n: each for n, each in entries.items() if isinstance(each, Tensor) and is_one_per_sample(each)}
    integers = [n for n in found if not found[n].is_floating_point()]
    vectors = [n for n in integers if found[n].dim() == 1]
    if key is not None:
        chosen = [n for n in found if n == key]
    else:  # a floating-point "y" or "target" beside integers may be a regression target
        named = [[n for n in group if n in LABEL_KEYS] for group in (vectors, integers, found)]
        groups = *named[:2], [n for n in found if n in ("label", "labels")], vectors, integers, named[2]
        chosen = next(filter(None, groups), [*found])
    if len(chosen) != 1:
        raise ValueError(
            f"This method needs each sample's class, but label_key={key!r} and the minibatch has integer vectors at "
            f"{integers}. Return class indices from the dataset, and pass their position or key as label_key."
        )
    follows_column = chosen == [2] and 1 in found and found[1].dim() == 2  # as the index in (x, y, index)
    if key is None and chosen[0] not in LABEL_KEYS and (len(integers) > 1 or follows_column):
        warnings.warn(
            f"The minibatch has integers at {integers}, and those at {chosen[0]!r} are taken as the classes. Set "
            "label_key to confirm or change that.",
            stacklevel=1,
        )
    return found[chosen[0]]


def is_one_per_sample(tensor: Tensor) -> bool:
    return tensor.dim() > 0 and tensor.shape[1:] in ((), (1,))


def class_indices(labels: Tensor, *, is_binary: bool = False) -> Tensor:
    """Labels ``[B]`` or ``[B, 1]`` of any type as int64 ``[B]``. Their values cannot be checked under ``vmap``.

    Raises:
        ValueError: if they are not whole numbers, or not 0 and 1 although ``is_binary``.
    """
    if not is_functorch_wrapped_tensor(labels):
        if is_binary and ((labels != 0) & (labels != 1)).any():
            raise ValueError(
                "The head has one output, but the labels are not all 0 or 1. This method needs one logit per class, "
                "or a binary classifier."
            )
        if labels.is_floating_point() and labels.frac().any():
            raise ValueError("The labels are not whole numbers. Return class indices, not soft labels or real values.")
    return (labels.flatten() if is_one_per_sample(labels) else labels).long()


def per_class(logits: Tensor, dim: int = -1) -> Tensor:
    """A single logit z as ``(-z/2, z/2)``, whose softmax is its sigmoid; likewise its weights. Others are unchanged."""
    return torch.cat([-logits, logits], dim) / 2 if logits.shape[dim] == 1 else logits
