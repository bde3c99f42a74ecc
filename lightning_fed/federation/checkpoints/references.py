"""Stores the global model once: a vector that equals the checkpoint's ``state_dict`` is saved as a reference to it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_fed.federation.clients.stacked_states import is_plain_tensor

REFERENCE = "state_dict entries"


def with_references(content: Any, weights: Mapping[str, Any], layouts: Sequence[list[str]]) -> Any:
    """Replace copies of the model in nested dictionaries.

    Args:
        content: of a file; it is not modified.
        weights: the ``state_dict`` as it will be saved. Hooks may have edited it, so values are compared.
        layouts: for each kind of vector, the names of the entries that it concatenates.
    """
    if type(content) is dict:
        return {key: with_references(value, weights, layouts) for key, value in content.items()}
    if is_plain_tensor(content) and content.numel():
        vector = content[0] if content.dim() == 2 and content.stride(0) == 0 else content  # replicas of one model
        for names in layouts:
            if is_concatenation(vector, [weights.get(name) for name in names]):
                return {REFERENCE: names, "shape": list(content.shape), "dtype": content.dtype}
    return content


def is_concatenation(vector: Tensor, parts: Sequence[Any]) -> bool:
    """Whether flattening and joining the parts gives the vector, bit for bit."""
    if not all(is_plain_tensor(part) and part.dtype == vector.dtype for part in parts):
        return False
    sizes = [part.numel() for part in parts]
    if vector.shape != (sum(sizes),) or vector.stride() != (1,):
        return False
    return all(
        torch.equal(ours.view(torch.uint8), part.to(ours.device).contiguous().flatten().view(torch.uint8))
        for ours, part in zip(vector.split(sizes), parts)
        if part.numel()
    )


def resolved(content: Any, weights: Mapping[str, Tensor]) -> Any:
    """Inverse of :func:`with_references`."""
    if type(content) is not dict:
        return content
    if REFERENCE in content:
        vector = torch.cat([weights[name].flatten() for name in content[REFERENCE]])
        return vector.to(content["dtype"]).expand(content["shape"])
    return {key: resolved(value, weights) for key, value in content.items()}
