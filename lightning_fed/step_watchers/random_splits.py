"""Splits that depend on the strategy, because it sets the global seed again before ``setup``."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from lightning_fed._lightning import rank_zero_warn
from lightning_fed._lightning.patches import Patches


@contextmanager
def watch_random_splits(patches: Patches) -> Iterator[None]:
    """If the code inside changes the state of torch's generator, warn of each later ``random_split`` that uses it."""

    def permute(randperm: Callable[..., torch.Tensor], *args: Any, generator: Any = None) -> torch.Tensor:
        if generator in (None, torch.default_generator):
            rank_zero_warn(
                "random_split draws another split than on one device without this strategy, which sets the seed again "
                "before `setup`, as DDP does. To compare such runs, pass generator=torch.Generator().manual_seed(0)."
            )
        return randperm(*args, generator=generator)

    before = torch.get_rng_state()
    yield
    if not torch.equal(before, torch.get_rng_state()):
        patches.wrap(torch.utils.data.dataset, "randperm", permute)
