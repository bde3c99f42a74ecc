"""Keeps FedIns's pool with the module across checkpoints and processes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, override

from torch import Tensor, nn

from lightning_fed._lightning import Trainer, TrainerFn, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.strategies.personalized.instance_pool import InstancePool, entry_of
from lightning_fed.strategies.personalized.instance_setup import (
    PoolSettings,
    hide_copied_pools,
    packed_pool,
    pooled_head,
    stored_widths,
    unpack_pool,
    without_copied_pools,
)
from lightning_fed.strategies.personalized.personalized import PersonalizedStrategy


class KeepingPool(PersonalizedStrategy):
    """A new module has no pool, so it gets one before weights are loaded into it."""

    pool_settings: PoolSettings
    _pool: InstancePool
    _adapted: set[str] | None = None  # the layers that steps have adapted, once this rank has taken one

    @override
    def server_step(self, rows: Tensor) -> None:
        if self._adapted is not None:
            layers = dict(self._connected_module.named_modules())
            self._adapted |= {f"{name}.out_proj" for name in layers if isinstance(layers[name], nn.MultiheadAttention)}
            if missed := [name for name in layers if entry_of(name) in self._pool.scales and name not in self._adapted]:
                self._adapted.update(missed)
                rank_zero_warn(
                    f"FedIns has not adapted {missed[:3]}, because no step has called them. Call them as layer(x), not "
                    "through layer.forward or torch.nn.functional, or leave them out with layers=."
                )
        super().server_step(rows)

    @override
    def prepare(self, module: nn.Module) -> None:
        hide_copied_pools(module, self._until_teardown.enter_context(Patches()))
        super().prepare(module)

    @override
    def on_train_start(self) -> None:
        super().on_train_start()
        self._adapted = None
        if not (module := self._connected_module).strict_loading:
            rank_zero_warn(
                f"{type(module).__name__} has strict_loading=False, so load_from_checkpoint and other strategies drop "
                "FedIns's pool, which is all that is trained. Load the checkpoints with lightning_fed.load_fedins."
            )

    @override
    def load_model_state_dict(self, checkpoint: Mapping[str, Any], strict: bool = True) -> None:
        if (module := self.lightning_module) is not None and (head := pooled_head(checkpoint["state_dict"])):
            widths = stored_widths(module, head, checkpoint["state_dict"])
            self.pool_settings.add_to(module, derive_seed(Stream.MODEL, self.seed), head, stored=widths)
            if (
                isinstance(checkpoint, dict) and (key := "current_model_state") in checkpoint
            ):  # WeightAveraging loads it
                checkpoint[key] = without_copied_pools(checkpoint[key], module)
            checkpoint = {**checkpoint, "state_dict": without_copied_pools(checkpoint["state_dict"], module)}
        super().load_model_state_dict(checkpoint, strict)

    @override
    def _worker_results(self) -> dict[str, Any]:
        return {**super()._worker_results(), "pool": packed_pool(self._connected_module)}

    @override
    def _take_worker_results(self, trainer: Trainer, results: dict[str, Any]) -> None:
        super()._take_worker_results(trainer, results)
        if trainer.state.fn == TrainerFn.FITTING:  # Lightning has loaded only the weights that the module had
            unpack_pool(trainer.lightning_module, results["pool"])
