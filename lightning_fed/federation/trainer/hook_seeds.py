"""Seeds validation, epoch hooks and reloaded loaders by position, so that a resumed fit draws the same numbers."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from lightning_fed._lightning import Trainer, isolate_rng
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.randomness import Stream, derive_seed, seed_generators


def seed_hooks(trainer: Trainer, federation: Federation, patches: Patches) -> None:
    """What precedes the fit's first step goes on from the user's seed."""
    loop, device = trainer.fit_loop, trainer.strategy.root_device

    def validate(run: Callable[[], Any]) -> Any:
        if (previous := federation.position.previous_step) and not trainer.sanity_checking:
            seed_generators(derive_seed(Stream.ROUND, federation.seed, *previous), device)  # as that step has ended
        return run()

    def seeded(run: Callable[[], Any], stream: Stream, number: int) -> Any:
        """Code before and after it, such as ``on_train_start`` of a resumed fit, keeps its random numbers."""
        with isolate_rng(include_cuda=device.type == "cuda"):
            seed_generators(derive_seed(stream, federation.seed, number), device)
            return run()

    def start_epoch(run: Callable[[], None]) -> Any:
        if not trainer.current_epoch:
            return run()
        # A resumed fit may have loaded its data already, so loading must leave the hooks their random numbers.
        with Patch(loop, "setup_data", partial(seeded, loop.setup_data, Stream.RELOAD, trainer.current_epoch)):
            return seeded(run, Stream.EPOCH_START, trainer.current_epoch)

    def load(request: Callable[[], Any]) -> Any:
        period = trainer.reload_dataloaders_every_n_epochs  # type: ignore[attr-defined]
        number = trainer.current_epoch // period if period else 0
        return seeded(request, Stream.RELOAD, number) if number else request()

    patches.wrap(loop.epoch_loop.val_loop, "run", validate)
    patches.wrap(loop, "on_advance_start", start_epoch)
    patches.wrap(loop, "on_advance_end", lambda run: seeded(run, Stream.EPOCH_END, trainer.current_epoch))
    patches.wrap(loop._data_source, "dataloader", load)
