"""``Tuner.lr_find``: a range test of the client optimizer, run without the federation on a copy of the module."""

from __future__ import annotations

import copy
from tempfile import TemporaryDirectory
from typing import Any

from lightning_fed._lightning import (
    DDPStrategy,
    DummyLogger,
    LearningRateFinder,
    LightningEnvironment,
    LightningModule,
    SingleDeviceStrategy,
    Trainer,
    Tuner,
    _determine_lr_attr_name,
    _TunerExitException,
    isolate_rng,
    lightning_setattr,
    rank_zero_info,
    rank_zero_only,
)
from lightning_fed._lightning.patches import Patches


def find_learning_rate(finder: LearningRateFinder, trainer: Trainer, module: LightningModule) -> None:
    """Replaces ``finder.lr_find``, which would remove the callback that runs the federation; collective."""
    if not trainer.fast_dev_run:  # type: ignore[attr-defined]
        name = _determine_lr_attr_name(module, finder._attr_name) if finder._update_attr else None
        finder.optimal_lr = found = range_test(finder, trainer, module)
        found.results = trainer.strategy.broadcast(found.results)
        if name is not None and (rate := found.suggestion()) is not None:
            lightning_setattr(module, name, rate)
            for optimizer in trainer.optimizers:
                for group in optimizer.param_groups:
                    group["lr"] = rate
            rank_zero_info(f"Learning rate set to {rate}")
    if finder._early_exit:
        raise _TunerExitException


def range_test(finder: LearningRateFinder, trainer: Any, module: LightningModule) -> Any:
    """Run Lightning's finder on this rank's device. All ranks do, because the module's metrics may synchronize."""
    source, datamodule = trainer.fit_loop._data_source, trainer.datamodule
    validation = trainer.fit_loop.epoch_loop.val_loop._data_source

    def federated_attribute(_: object, name: str) -> Any:
        """Hooks may read what only a federated strategy has, such as its round."""
        if hasattr(DDPStrategy, name) or name.startswith("_"):
            raise AttributeError(name)
        return getattr(trainer.strategy, name)

    def estimated_steps(plain: Trainer) -> Any:
        """Plain Lightning knows no length of ``ClientLoaders``."""
        steps = vars(Trainer)["estimated_stepping_batches"].fget(plain)
        return trainer.estimated_stepping_batches if steps < 0 else steps

    with Patches() as stack:
        stack.enter_context(isolate_rng())
        stack.callback(setattr, rank_zero_only, "rank", rank_zero_only.rank)  # type: ignore[attr-defined]
        if datamodule is not None:
            stack.callback(setattr, datamodule, "trainer", trainer)
        plain = Trainer(
            strategy=SingleDeviceStrategy(trainer.strategy.root_device),
            accelerator=trainer.accelerator,
            devices=1,
            plugins=[copy.deepcopy(trainer.precision_plugin), LightningEnvironment()],
            max_epochs=-1 if trainer.max_epochs is None else trainer.max_epochs,
            max_steps=trainer.max_steps,
            check_val_every_n_epoch=trainer.check_val_every_n_epoch or 1,
            accumulate_grad_batches=trainer.accumulate_grad_batches,
            gradient_clip_val=trainer.gradient_clip_val,
            gradient_clip_algorithm=trainer.gradient_clip_algorithm,
            default_root_dir=stack.enter_context(TemporaryDirectory()),
            logger=trainer.logger is not None and DummyLogger(),
            log_every_n_steps=trainer.log_every_n_steps,
            enable_checkpointing=False,
            enable_model_summary=False,
            enable_progress_bar=False,
        )
        stack.override(plain.strategy, __getattr__=federated_attribute)
        stack.override(plain, estimated_stepping_batches=property(estimated_steps))
        return Tuner(plain).lr_find(
            copy.deepcopy(module),
            train_dataloaders=None if source.is_module() else source.instance,
            val_dataloaders=None if validation.is_module() else validation.instance,
            datamodule=datamodule if source.is_module() else None,
            min_lr=finder._min_lr,
            max_lr=finder._max_lr,
            num_training=finder._num_training_steps,
            mode=finder._mode,
            early_stop_threshold=finder._early_stop_threshold,
            update_attr=False,
        )
