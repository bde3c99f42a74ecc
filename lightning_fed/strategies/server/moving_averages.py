"""Warns if a server's rule trains what clients only write, such as a moving average that was made by ``deepcopy``.

Such a parameter requires gradients, but is in no optimizer or gets none. One that steps train by hand looks the same,
so it cannot be exempted from the rule.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from lightning_fed._lightning import rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.strategies.untrained import untrained_names


class MovingAverages:
    """After each round, such a parameter must be the clients' mean, or what it was.

    Args:
        strategy: a ``ServerStrategy``.
    """

    def __init__(self, strategy: Any) -> None:
        self._strategy, self._bank = strategy, strategy.bank
        self._names = set[str]()  # in the round that is being mixed
        self._allowed: list[dict[str, Tensor]] = []
        self._without_gradient: set[str] | None = None  # in all turns so far

    def install(self, patches: Patches) -> None:
        patches.wrap(self._strategy, "upload", self._upload)
        patches.wrap(self._strategy, "mix", self._mix)
        if self._bank.module.automatic_optimization:  # else steps may clear their gradients
            patches.wrap(self._bank, "put_away", self._end_turn)

    def _end_turn(self, put_away: Callable[[], None]) -> None:
        if self._without_gradient != set() and self._bank.own.has_turn:
            missing = {name for name, parameter in self._bank.named_parameters() if parameter.grad is None}
            if len(missing) < len(self._bank.parameters):
                self._without_gradient = missing & (self._without_gradient or missing)
        put_away()

    def _written(self, rows: Tensor) -> set[str]:
        """Those that this rank's clients have changed without a gradient; others' clients may give one to the rest."""
        strategy, slots = self._strategy, self._strategy.federation.contributing_slots
        if not self._without_gradient or (before := strategy.starts(rows)) is None:
            return set()
        ends, starts = strategy.parameters_in(rows), strategy.parameters_in(before)
        names = self._without_gradient & ends.keys()
        return {name for name in names if not all(are_close(ends[name][x], starts[name][x]) for x in slots)}

    def _parts_of(self, model: Tensor) -> dict[str, Tensor]:
        return {name: x.clone() for name, x in self._strategy.parameters_in(model).items() if name in self._names}

    def _upload(self, upload: Callable[..., Any], *messages: Tensor, **options: Any) -> Any:
        means = upload(*messages, **options)
        if self._allowed and messages[0].shape[1:] == self._strategy.x.shape:
            self._allowed.append(self._parts_of(means if len(messages) == 1 else means[0]))
        return means

    def _mix(self, mix: Callable[..., None], rows: Tensor, *args: Any) -> None:
        trainable = {name for name, parameter in self._bank.named_parameters() if parameter.requires_grad}
        self._names = trainable & (untrained_names(self._strategy) | self._written(rows))
        self._allowed = [self._parts_of(self._strategy.x)]
        mix(rows, *args)
        after, allowed, self._allowed = self._parts_of(self._strategy.x), self._allowed, []
        if names := [name for name in after if not any(are_close(after[name], each[name]) for each in allowed)]:
            rank_zero_warn(
                f"No optimizer steps {names[0]!r}, but the server of {type(self._strategy).__name__} updates it like "
                "a trained weight, which can move it away from the clients' mean. Unless your steps train it by hand, "
                "call requires_grad_(False) on it in __init__, as a teacher or a moving average needs."
            )


def are_close(one: Tensor, other: Tensor) -> bool:
    scale = float(other.nan_to_num(0, 0, 0).abs().max()) if other.numel() else 0.0
    return torch.allclose(one, other.to(one), 0, 16 * torch.finfo(one.dtype).eps * scale, equal_nan=True)
