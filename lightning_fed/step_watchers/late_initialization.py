"""Notices a layer that initializes itself from its first minibatch again, for a client that is first sampled late."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any

import torch

from lightning_fed._lightning.patches import Patches

OF_TORCH = "running_mean", "running_var", "_u", "_v"  # of batch and spectral normalization


def watch_late_initialization(local: Any, patches: Patches) -> None:
    """Warn if the first such client's first ``training_step`` writes shared tensors and sets a flag of its own."""
    own, federation, bank = patches.enter_context(Patches()), local.federation, local.bank

    def flags() -> dict[str, object]:
        values = {name: place.stored for name, place in bank.own.places.items() if place.key is not None}
        values |= dict(zip(bank.counters.names, bank.counters.tensors))
        return {name: as_flag(value) for name, value in values.items() if "num_batches_tracked" not in name}

    def shared() -> list[torch.Tensor]:
        """Without what every step changes: torch's statistics, and under manual optimization the weights."""
        mixed = {*bank.buffers.tensors} if federation.policy.float_buffers == "mix" else ()
        buffers = [each for name, each in bank.module.named_buffers() if each in mixed and not name.endswith(OF_TORCH)]
        return [*buffers, *(bank.parameters if local.module.automatic_optimization else ())]

    def watched(step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        part = local.part
        if part is None or part.index or not federation.round or federation.turns[part.client]:
            return step(*args, **kwargs)
        own.close()
        earlier = flags()
        before = {each: each.detach().clone() for each in shared() if earlier}
        output = step(*args, **kwargs)
        changed = [name for name, flag in flags().items() if flag not in (None, earlier.get(name))]
        present = {*shared()}
        if changed and not all(each in present and torch.equal(each, old) for each, old in before.items()):
            warnings.warn(
                "The first step of a client that was not sampled before has set its own "
                f"{changed[0]!r} and written into the trained weights or an averaged buffer. If a layer initializes "
                "itself from data or starts a running mean, each new client does so again: run one minibatch before "
                "the fit, or keep the flag or count in a float buffer.",
                stacklevel=1,
            )
        return output

    own.wrap(local, "_aligned_step", watched)


def as_flag(value: Any) -> bool | None:
    is_integer = torch.is_tensor(value) and value.numel() == 1 and not value.is_floating_point()
    return bool(value) if is_integer or type(value) in (bool, int) else None
