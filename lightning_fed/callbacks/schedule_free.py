"""Schedule-free optimizers under Lightning (Defazio et al. 2024, arXiv 2405.15682).

y the point at which gradients are taken, x the average that is evaluated; parameters hold one or the other.
"""

from __future__ import annotations

import copy
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from lightning_fed._lightning import (
    Callback,
    DDPStrategy,
    LightningModule,
    ModelCheckpoint,
    SingleDeviceStrategy,
    Trainer,
    rank_zero_warn,
)
from lightning_fed.federation.clients.optimizer_state import has_evaluation_point


class ScheduleFree(Callback):
    """Calls ``train()`` and ``eval()`` of optimizers that train at one point and are evaluated at another.

    The module holds the averaged weights x during validation, after the fit, and in the ``state_dict`` of checkpoints.
    The training weights y are stored separately and restored exactly, so neither validating nor saving changes the
    training, and a resumed fit continues exactly. A checkpoint is larger by one copy of the parameters.

    It works with the classes of ``schedulefree``, and with those of ``pytorch_optimizer`` that have both methods.
    Between batches other callbacks see y, and BatchNorm's running statistics also belong to y. A warning says
    so if a validation or the end of the fit finds them not recomputed.

    Raises:
        ValueError: at setup, for strategies that do not keep whole weights on each rank, and for checkpoints of weights
            alone; before the first step, if no optimizer has the two methods.
    """

    def __init__(self) -> None:
        self._y: dict[str, Tensor] = {}  # by parameter, while the module holds x
        self._checked: Tensor | None = None  # BatchNorm's means at the last check; None after the warning
        self._of_y = torch.empty(0)  # and when the module last held y

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        if stage != "fit":
            return
        self._y, self._checked = {}, None  # of an earlier fit
        if not isinstance(trainer.strategy, (SingleDeviceStrategy, DDPStrategy)):
            raise ValueError(
                f"ScheduleFree needs whole weights on each rank, which {type(trainer.strategy).__name__} does not "
                "keep: use strategy='auto' or 'ddp'."
            )
        for callback in trainer.checkpoint_callbacks:
            if isinstance(callback, ModelCheckpoint) and callback.save_weights_only:
                raise ValueError(
                    "ModelCheckpoint(save_weights_only=True) with ScheduleFree would save the training weights "
                    "instead of their average, because Lightning skips the callbacks' checkpoint hooks. Set "
                    "save_weights_only=False."
                )

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if not any(map(has_evaluation_point, trainer.optimizers)):
            names = ", ".join(type(optimizer).__name__ for optimizer in trainer.optimizers)
            raise ValueError(f"ScheduleFree: {names} has no train() and eval(): leave the callback out.")
        self._checked = running_means(pl_module)
        self._train(trainer, pl_module)

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if trainer.state.fn == "fit":
            self._evaluate(trainer, pl_module)

    def on_validation_batch_start(self, trainer: Trainer, pl_module: LightningModule, *args: Any, **_: Any) -> None:
        if trainer.state.fn == "fit":
            self._warn_of_statistics(pl_module)

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._warn_of_statistics(pl_module)

    def _warn_of_statistics(self, module: LightningModule) -> None:
        if self._checked is None or torch.equal(self._checked, self._of_y):
            return
        self._checked = running_means(module)
        if torch.equal(self._checked, self._of_y):
            self._checked = None
            rank_zero_warn(
                "ScheduleFree: BatchNorm's statistics belong to the training weights, not to the averaged weights that "
                "are evaluated and saved. Recompute them with torch.optim.swa_utils.update_bn in the module's "
                "on_validation_start and on_train_end."
            )

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if trainer.state.fn == "fit":
            self._train(trainer, pl_module)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._evaluate(trainer, pl_module)

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        self._evaluate(trainer, pl_module)

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        is_training = not self._y
        self._evaluate(trainer, pl_module)
        saved = checkpoint["state_dict"] = copy.copy(checkpoint["state_dict"])  # with the layers' versions
        saved.update({name: saved[name].clone() for name in self._y if name in saved})
        checkpoint["callbacks"][self.state_key] = {"y": self._y}  # Lightning warns if it is resumed without us
        if is_training:
            self._train(trainer, pl_module)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._y = state_dict["y"]

    # ------------------------------------------------------------------------------------------------- the two points

    @torch.no_grad()
    def _evaluate(self, trainer: Trainer, module: LightningModule) -> None:
        """Let the module hold x, if it does not."""
        if self._y:
            return
        optimizers, self._of_y = schedule_free(trainer), running_means(module)
        self._y = {name: parameter.detach().clone() for name, parameter in stepped(module, optimizers).items()}
        for optimizer in optimizers:
            if any(optimizer.state.values()):  # before the first step x is y, and some would look for an average
                optimizer.eval()  # type: ignore[attr-defined]

    @torch.no_grad()
    def _train(self, trainer: Trainer, module: LightningModule) -> None:
        """Let the module hold y: what ``train()`` computes from x is y but for rounding."""
        optimizers = schedule_free(trainer)
        for optimizer in optimizers:
            optimizer.train()  # type: ignore[attr-defined]
        parameters = stepped(module, optimizers)
        for name, y in self._y.items():
            parameters[name].copy_(y)
        self._y = {}


def running_means(module: nn.Module) -> Tensor:
    """A copy of those of all normalization layers, as one vector."""
    means = [buffer for name, buffer in module.named_buffers() if name.endswith("running_mean")]
    return torch.cat([torch.empty(0), *(mean.flatten().float().cpu() for mean in means)])


def schedule_free(trainer: Trainer) -> list[Optimizer]:
    """Those of a Trainer's optimizers that have two points."""
    return [optimizer for optimizer in trainer.optimizers if has_evaluation_point(optimizer)]


def stepped(module: nn.Module, optimizers: list[Optimizer]) -> dict[str, nn.Parameter]:
    """The parameters that these optimizers train, by each of their names in the module."""
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    theirs = {id(parameter) for group in groups for parameter in group["params"]}
    named = module.named_parameters(remove_duplicate=False)
    return {name: parameter for name, parameter in named if id(parameter) in theirs}
