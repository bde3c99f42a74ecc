"""Supports code that puts a new layer around the same weights, as BigBird does with its attention for a short input.

The new layer is common to a rank's clients, and so are the flags that record the change.
"""

from __future__ import annotations

import warnings
from collections.abc import Container, Mapping, Sequence
from itertools import chain
from typing import Any

from torch import nn

from lightning_fed.federation.clients.places import Place


def follow_rebuilt(module: nn.Module, paths: Mapping[int, str], parts: list[nn.Module]) -> list[str]:
    """Put such layers in the place of the originals in ``parts``, and return their paths.

    Args:
        module: the user's.
        paths: by id, where its layers were before.
        parts: those that are federated.
    """
    now, rebuilt = dict(module.named_modules()), []
    present = {*map(id, now.values())}
    for number, old in enumerate(parts):
        new = now.get(path := paths.get(id(old), ""))
        if path and id(old) not in present and new is not None and is_same_but_for_code(old, new):
            parts[number] = new
            rebuilt.append(path)
    return rebuilt


def is_same_but_for_code(old: nn.Module, new: nn.Module) -> bool:
    """Whether both hold the same tensors under the same names, and all of these in their children."""
    before, after = (
        {name: id(tensor) for name, tensor in chain(layer.named_parameters(), layer.named_buffers())}
        for layer in (old, new)
    )
    return before == after and all("." in name for name in after)


def check_rebuilt(module: Any, parts: Sequence[nn.Module], earlier: Container[int], rebuilt: Sequence[str]) -> None:
    """A step has changed the submodules; ``earlier`` has their ids before it.

    Raises:
        ValueError: if a layer is gone, or if one client's data would change the layers of others without noise.
    """
    federation, present = module.trainer.strategy.federation, {*map(id, module.modules())}
    is_removed = any(id(part) in earlier and id(part) not in present for part in parts)
    if is_removed or (rebuilt and not federation.bank.may_restructure):
        raise replacement_error(module)
    if rebuilt and federation.num_clients > 1:
        warnings.warn(
            f"A training step has replaced the layer {rebuilt[0]!r} for all clients of its process, and checkpoints do "
            "not hold that. If only some minibatches need it, create that layer in __init__.",
            stacklevel=1,
        )


def replacement_error(module: nn.Module) -> ValueError:
    return ValueError(
        f"A training step of {type(module).__name__} replaced a submodule, so the clients of a rank "
        "would share the new one. Create it in __init__, and copy weights into it with load_state_dict."
    )


def is_flag_of(place: Place, rebuilt: Sequence[str]) -> bool:
    """Whether it is a flag of a layer that contains a new one."""
    prefix = place.name.removesuffix(place.key or "")
    return type(place.stored) in (bool, str) and any(path.startswith(prefix) for path in rebuilt)
