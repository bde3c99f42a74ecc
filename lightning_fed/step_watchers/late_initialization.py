"""Notices a layer that initializes itself from its first minibatch again, for a client that is first sampled late."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from lightning_fed._lightning.patches import Patches

OF_TORCH = "running_mean", "running_var", "_u", "_v"  # of batch and spectral normalization


def watch_late_initialization(hooks: Any, patches: Patches) -> None:
    """Warn if the first such client's first step or its hooks write shared tensors and set a flag of its own."""
    own, local = patches.enter_context(Patches()), hooks.local
    federation, bank = local.federation, local.bank

    def flags() -> dict[str, object]:
        values = {name: place.stored for name, place in bank.own.places.items() if place.key is not None}
        values |= dict(zip(bank.counters.names, bank.counters.tensors))
        return {name: as_flag(value) for name, value in values.items() if "num_batches_tracked" not in name}

    def shared() -> list[torch.Tensor]:
        """Without torch's statistics, which every step changes."""
        mixed = {*bank.buffers.tensors} if federation.policy.float_buffers == "mix" else ()
        buffers = [each for name, each in bank.module.named_buffers() if each in mixed and not name.endswith(OF_TORCH)]
        return [*buffers, *bank.parameters]

    def compare(earlier: dict[str, object], before: dict[torch.Tensor, torch.Tensor], has_stepped: bool) -> bool:
        """Returns whether it has warned."""
        groups = (group for optimizer in bank.training.optimizers for group in optimizer.param_groups)
        stepped = {each for group in groups if has_stepped for each in group["params"]}
        changed = [name for name, flag in flags().items() if flag not in (None, earlier.get(name))]
        present = {*shared()}
        kept = (each in stepped or (each in present and torch.equal(each, old)) for each, old in before.items())
        if has_restarted := bool(changed) and not all(kept):
            warnings.warn(
                "The first step of a client that was not sampled before has set its own "
                f"{changed[0]!r} and written into the trained weights or an averaged buffer. If a layer initializes "
                "itself from data or starts a running mean, each new client does so again: run one minibatch before "
                "the fit, or keep the flag or count in a float buffer. For an average of the weights, use "
                "EMAWeightAveraging.",
                stacklevel=1,
            )
        return has_restarted

    def watched(step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        part = local.part
        if part is None or part.index or not federation.round or federation.turns[part.client]:
            return step(*args, **kwargs)
        own.close()
        earlier = flags()
        before = {each: each.detach().clone() for each in shared() if earlier}
        output = step(*args, **kwargs)

        def end_turn(after_step: dict[str, object], end: Callable[..., None], *args: Any) -> None:
            own.close()
            end(*args)
            if bank.bound == part.client:
                compare(after_step, before, has_stepped=True)

        if not compare(earlier, before, has_stepped=not local.module.automatic_optimization):
            own.wrap(hooks, "end", partial(end_turn, flags()))
        return output

    own.wrap(local, "_aligned_step", watched)


def as_flag(value: Any) -> bool | None:
    is_integer = torch.is_tensor(value) and value.numel() == 1 and not value.is_floating_point()
    return bool(value) if is_integer or type(value) in (bool, int) else None
