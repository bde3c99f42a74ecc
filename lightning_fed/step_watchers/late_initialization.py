"""Notices a layer that initializes itself from its first minibatch again, for a client that is first sampled late."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any

import torch

from lightning_fed._lightning.patches import Patches


def watch_late_initialization(local: Any, patches: Patches) -> None:
    """Warn if the first such client's first ``training_step`` writes weights and sets a flag of its own."""
    own, federation, bank = patches.enter_context(Patches()), local.federation, local.bank

    def flags() -> dict[str, object]:
        values = {name: place.stored for name, place in bank.own.places.items() if place.key is not None}
        values |= dict(zip(bank.counters.names, bank.counters.tensors))
        return {name: as_flag(value) for name, value in values.items() if "num_batches_tracked" not in name}

    def watched(step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        part = local.part
        if part is None or part.index or not federation.round or federation.turns[part.client]:
            return step(*args, **kwargs)
        own.close()
        earlier = flags()
        before = {weight: weight.detach().clone() for weight in bank.parameters if earlier}
        output = step(*args, **kwargs)
        changed = [name for name, flag in flags().items() if flag not in (None, earlier.get(name))]
        if changed and not all(map(torch.equal, before, before.values())):
            warnings.warn(
                "The first step of a client that was not sampled before has set its own "
                f"{changed[0]!r} and written into the trained weights. If a layer initializes itself from data, each "
                "new client does so again: run one minibatch before the fit, or keep the flag in a float buffer.",
                stacklevel=1,
            )
        return output

    own.wrap(local, "_aligned_step", watched)


def as_flag(value: Any) -> bool | None:
    is_integer = torch.is_tensor(value) and value.numel() == 1 and not value.is_floating_point()
    return bool(value) if is_integer or type(value) in (bool, int) else None
