"""Seeds validation, epoch hooks and reloaded loaders by position, so that a resumed fit draws the same numbers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import Trainer, isolate_rng
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.randomness import Stream, derive_seed, seed_generators


def seed_hooks(trainer: Trainer, federation: Federation, patches: Patches) -> None:
    """What precedes the fit's first step goes on from the user's seed."""
    loop, device = trainer.fit_loop, trainer.strategy.root_device

    def seed(stream: Stream, *position: int) -> None:
        seed_generators(derive_seed(stream, federation.seed, *position), device)

    def validate(run: Callable[[], Any]) -> Any:
        if not trainer.sanity_checking:
            seed(Stream.VALIDATION, trainer.current_epoch, trainer.global_step)
        return run()

    def start_epoch(run: Callable[[], None]) -> None:
        if trainer.current_epoch:
            seed(Stream.EPOCH_START, trainer.current_epoch)
        run()

    def end_epoch(run: Callable[[], None]) -> None:
        seed(Stream.EPOCH_END, trainer.current_epoch)
        run()

    def load(request: Callable[[], Any]) -> Any:
        period = trainer.reload_dataloaders_every_n_epochs  # type: ignore[attr-defined]
        if not (period and (number := trainer.current_epoch // period)):
            return request()
        with isolate_rng(include_cuda=device.type == "cuda"):  # a resumed fit loads before on_train_start
            seed(Stream.RELOAD, number)
            return request()

    patches.wrap(loop.epoch_loop.val_loop, "run", validate)
    patches.wrap(loop, "on_advance_start", start_epoch)
    patches.wrap(loop, "on_advance_end", end_epoch)
    patches.wrap(loop._data_source, "dataloader", load)
