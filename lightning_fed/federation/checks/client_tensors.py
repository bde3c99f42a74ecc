"""Notices a hook after training that computes with a tensor of which it sees only one client's, such as a sum."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from lightning_fed.federation.clients.own_values import OwnValues
from lightning_fed.federation.clients.places import CONTENTS
from lightning_fed.federation.clients.united_values import is_number
from lightning_fed.federation.clients.values import equal, named_tensors

COMPARED = 8  # clients of a rank
# Functions that overwrite their first argument, hand it on, or use only its form.
IGNORE_FIRST = {"zero_", "fill_", "copy_", "__setitem__", "__set__", "detach", "detach_", "to", "size", "dim", "numel"}
IGNORE_FIRST |= {"__len__", "__get__", "zeros_like", "ones_like", "empty_like", "full_like", "new_zeros", "new_ones"}


def watching_tensors(own: OwnValues, known: set[str], hook_name: str, hook: Callable[[], Any]) -> Any:
    """Run a hook, and warn of the attributes that are not yet ``known``; without any, it is not watched."""
    tensors = {name: tensor for name, tensor in of_one_client(own).items() if name.split("[")[0] not in known}
    if not tensors:
        return hook()
    with Reads(tensors) as reads:
        result = hook()
    known.update(name.split("[")[0] for name in reads.names)
    if reads.names:
        warnings.warn(
            f"{hook_name} reads {', '.join(map(repr, sorted(reads.names)[:3]))}. Each client has its own, "
            "and the hook sees only the first client's of its rank, but the mean of plain numbers. For a figure of "
            "all clients, use a torchmetrics object, or a persistent buffer, which is averaged.",
            stacklevel=1,
        )
    return result


def of_one_client(own: OwnValues, *, same_shape: bool = False) -> dict[str, Tensor]:
    """The tensors that the module shows as one client has them, unless all clients of the rank have the same."""
    found, gathered = {}, own._results.entries()
    for name, place in own.places.items():
        if place.is_in_state_dict or any(f"{path}.".startswith(f"{name}.") for path in gathered):
            continue
        owners = [
            *own.clients[:COMPARED],
            *[None] * (len(own.clients) == 1),
        ]  # None: the start
        of_clients = [dict(named_tensors(own.value_of(client, name))) for client in owners]
        for path, tensor in named_tensors(place.get()):
            if same_shape and any(theirs.get(path, tensor).shape != tensor.shape for theirs in of_clients):
                continue
            if not is_number(tensor) and {equal(tensor, theirs.get(path)) for theirs in of_clients} == {True, False}:
                found[name.removesuffix(CONTENTS) + path] = tensor
    return found


class Reads(TorchFunctionMode):
    """Collects the names of the tensors whose values the user's code passes to torch."""

    def __init__(self, tensors: dict[str, Tensor]) -> None:
        super().__init__()
        self._tensors = {id(tensor): (name, tensor) for name, tensor in tensors.items()}
        self.names: set[str] = set()

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        used = tree_leaves([args[getattr(function, "__name__", "") in IGNORE_FIRST :], kwargs])
        if (names := [self._tensors[id(each)][0] for each in used if id(each) in self._tensors]) and not is_engine():
            self.names.update(names)
        return function(*args, **(kwargs or {}))


def is_engine() -> bool:
    """Whether the strategy has called torch, as when the hook saves a checkpoint."""
    frame: Any = sys._getframe(2)
    while frame.f_globals.get("__name__", "").partition(".")[0] in ("torch", "copy"):
        frame = frame.f_back
    return bool(frame.f_globals.get("__name__", "").startswith("lightning_fed."))
