"""Scores models by a validation metric."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Literal

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.parameter import is_lazy

from lightning_fed._lightning import Callback, LightningDataModule, LightningModule, Trainer, is_overridden, isolate_rng
from lightning_fed._lightning.patches import Patches
from lightning_fed.checks import check_choice, check_kinds, check_names
from lightning_fed.federation.plan.randomness import seed_generators
from lightning_fed.merging.average import State


class Judge:
    """Scores a state dict by one of the module's validation metrics; higher is better.

    For each model, BatchNorm statistics are recomputed by validating on the training data, so ``validation_step`` must
    accept training batches. The module keeps the last model's weights.

    Args:
        module: a LightningModule with the models' architecture and a ``validation_step``.
        data: its training and validation data.
        metric: name of a metric logged in validation.
        mode: whether to maximize or minimize the metric.

    Raises:
        ValueError: if a setting is of another kind, or the module has no ``validation_step``.
    """

    def __init__(
        self,
        module: LightningModule,
        data: LightningDataModule,
        metric: str = "val/acc",
        mode: Literal["max", "min"] = "max",
    ) -> None:
        check_kinds(LightningModule, module=module)
        check_kinds(LightningDataModule, data=data)
        check_names(metric=metric)
        check_choice("mode", mode, "max", "min")
        if not is_overridden("validation_step", module):
            raise ValueError(f"{type(module).__name__} has no validation_step. Add one to score the models.")
        self.module, self.data, self.metric, self.mode = module, data, metric, mode
        self._seen = SeenBatches()
        self.trainer = Trainer(
            devices=1,
            logger=False,
            callbacks=[self._seen],
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
            inference_mode=False,  # whose batches no gradient could use
        )
        # What a Trainer does before it loads a checkpoint.
        data.trainer = self.trainer
        data.prepare_data()
        data.setup("fit")
        module.configure_model()
        layers: list[Any] = [layer for layer in module.modules() if has_statistics(layer)]
        self._pretrained = {layer: int(layer.num_batches_tracked) for layer in layers if is_pretrained(layer)}

    @property
    def device(self) -> torch.device:
        """On which models are judged."""
        return self.trainer.strategy.root_device

    def load(self, model: State) -> None:
        """Let the module have these weights, as a Trainer loads a checkpoint; those that this leaves out stay."""
        checkpoint = {**getattr(model, "checkpoint", {}), "state_dict": model}
        if len(checkpoint) > 1:
            self.module.on_load_checkpoint(checkpoint)
        self.module.load_state_dict(checkpoint["state_dict"], strict=self.module.strict_loading)

    def batches(self) -> list[Any]:
        """Of the validation data, as the module gets them, on its device."""
        self._seen.kept = []
        self._validate()
        batches, self._seen.kept = self._seen.kept, None
        return batches

    def measure(self, model: State) -> float:
        """The metric of a model.

        Raises:
            ValueError: if validation does not log it, or fails on training data.
        """
        self.load(model)
        if any(has_statistics(layer) for layer in self.module.modules()):
            with new_statistics(self._trained_layers()):
                self._validate_on_training_data()
        self._validate()
        metrics = self.trainer.callback_metrics
        if self.metric not in metrics:
            raise ValueError(f"metric={self.metric!r} is not logged in validation, but {sorted(metrics)} are.")
        return float(metrics[self.metric])

    def _trained_layers(self) -> list[Any]:
        """BatchNorm in evaluation mode is frozen, unless the loaded model has updated its pretrained statistics."""
        updated = {layer for layer, count in self._pretrained.items() if layer.num_batches_tracked > count}
        layers = filter(has_statistics, self.module.modules())
        return [layer for layer in layers if layer.training or not self.module.training or layer in updated]

    def _validate_on_training_data(self) -> None:
        try:
            self._validate(self.data.train_dataloader)
        except Exception as error:
            raise ValueError(
                "data: BatchNorm's statistics are recomputed by validation_step on the training data, and that "
                f"failed ({type(error).__name__}: {error}). Pass a data module whose train_dataloader has batches "
                "like those of validation."
            ) from error

    def _validate(self, loader: Any = None) -> None:
        """Validate, on other data if their loader is given: in this way they pass the data module's own hooks.

        Data are split and shuffled in the same way for every model.
        """
        with isolate_rng(), Patches() as patches:
            if loader is not None:
                patches.set(self.data, "val_dataloader", loader)
            seed_generators(0, self.device)
            patches.ignore_warning(".*has shuffling enabled")
            self.trainer.validate(self.module, datamodule=self.data, verbose=False)

    def __call__(self, model: State) -> float:
        value = self.measure(model)
        return -math.inf if math.isnan(value) else value if self.mode == "max" else -value


class SeenBatches(Callback):
    """Keeps the batches of a validation while ``kept`` is a list."""

    kept: list[Any] | None = None

    def on_validation_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, *_: Any) -> None:
        if self.kept is not None:
            self.kept.append(batch)


def has_statistics(layer: nn.Module) -> bool:
    """Whether it is a BatchNorm that counts."""
    return isinstance(layer, _BatchNorm) and layer.track_running_stats


def is_pretrained(layer: Any) -> bool:
    return not (is_lazy(layer.running_mean) or layer.running_mean.is_meta) and bool(layer.running_mean.any())


def begin_to_count(layer: nn.Module, arguments: Any) -> None:
    """Which a Trainer has put into evaluation mode."""
    layer.train()


@contextmanager
def new_statistics(layers: list[Any]) -> Iterator[None]:
    """What passes inside replaces the layers' statistics by the means over all batches; unused ones keep theirs."""
    before = [(layer.momentum, {name: value.clone() for name, value in layer._buffers.items()}) for layer in layers]
    hooks = [layer.register_forward_pre_hook(begin_to_count) for layer in layers]
    for layer in layers:
        layer.reset_running_stats()
        layer.momentum = None
    try:
        yield
    finally:
        for layer, hook, (momentum, statistics) in zip(layers, hooks, before):
            hook.remove()
            layer.momentum = momentum
            if not layer.num_batches_tracked:
                layer.load_state_dict(statistics, strict=False)
