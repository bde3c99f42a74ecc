"""Training data that is one indivisible batch, such as a whole graph: every client trains on all of it."""

from __future__ import annotations

import copy
from contextlib import suppress
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_map

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.federation import Federation
from lightning_fed.module_state.tensor_subclasses import clone

OWN_DATA = "To give each client its own data, pass one loader per client with lightning_fed.data.ClientLoaders."


def share_full_batch(federation: Federation) -> None:
    """Record that clients train on the same batch, and warn once.

    Raises:
        ValueError: with differential privacy, which assumes that a sample belongs to one client.
    """
    if federation.is_private:
        raise ValueError(
            f"The training data is a single batch, which clients cannot share under differential privacy. {OWN_DATA}"
        )
    if not federation.data.shares_full_batch:
        rank_zero_warn(
            f"The training data is a single batch that cannot be split, so every client trains on all of it. {OWN_DATA}"
        )
    federation.data.shares_full_batch = True


def client_copy(batch: Any) -> Any:
    """A copy that a client's hooks may change: a loader may yield the same object in every pass."""

    def copy_entry(value: Any) -> Any:
        if isinstance(value, Tensor):
            return value if value.requires_grad else clone(value)  # other entries may have been computed from it
        with suppress(Exception):  # not every object can be copied
            return copy.copy(value)
        return value

    return tree_map(copy_entry, batch)
