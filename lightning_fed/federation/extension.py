"""The hooks through which an optional mode (sites, fault tolerance, sharding, DP-SGD) takes part in a run."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from lightning_fed._lightning import LightningModule, Trainer
from lightning_fed._lightning.patches import Patches


class Extension:
    """Every rank calls these hooks at the same points, so they may make collective calls. By default they do nothing.

    They are listed in the order of a fit. What a hook enters on ``stack`` ends with the strategy's teardown.
    """

    fixes_rows = ""  # the name of its option, if that needs a fixed set of trainable parameters

    def connect(self, module: LightningModule) -> None:
        """The ranks have connected, and no data has been requested yet."""

    def setup(self, trainer: Trainer, patches: Patches) -> None:
        """Adapt the Trainer, before the ``setup`` of callbacks and of the module."""

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """A fit resumes from a checkpoint."""

    def check_module(self, module: LightningModule) -> None:
        """Reject a module, after its ``configure_model``."""

    def wrap_module(self, module: LightningModule, stack: ExitStack) -> None:
        """Change the module, when all ranks have the same weights and before clients are created."""

    def reset(self, module: LightningModule) -> None:
        """New clients have been created; a checkpoint may be restored next."""

    def check_training(self, trainer: Trainer) -> None:
        """Reject optimizers or schedulers; called again if user code replaces them."""

    def start_training(self, local: Any, stack: ExitStack) -> None:
        """The optimizers and the ``LocalStep`` exist."""

    def training_loader(self, data: Any, plan_rounds: Callable[[], object]) -> object:
        """The loader of joint steps for the user's data; ``plan_rounds`` returns the default one."""
        return plan_rounds()

    def before_sampler(self) -> None:
        """The ranks have agreed on the training data, and the sampler is created next."""

    def takes_part(self, round: int) -> bool:
        """Whether this rank's clients train in a round."""
        return True

    def start_round(self) -> None:
        """The cohort has rows, and the algorithm is about to fill them."""

    def end_local_training(self) -> None:
        """The round's local steps are done, and its communication comes next."""

    def communicate(self, mix: Callable[[], None]) -> bool:
        """Check the clients' models and call ``mix`` in the engine's place; return whether that has happened."""
        return False

    def end_batch(self) -> None:
        """A Trainer step has ended, and callbacks have not seen that yet."""

    def end_epoch(self, trainer: Trainer) -> None:
        """A training epoch has ended, and its logs have not been published yet."""

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Add optional keys with plain values to a checkpoint."""

    def end_training(self, trainer: Trainer) -> None:
        """Before the ``on_train_end`` of callbacks; the last extension is called first."""

    def finish(self, trainer: Trainer) -> None:
        """After it, when the module is the final global model."""

    def on_exception(self, exception: BaseException) -> None:
        """Explain an error, or tell other ranks of it."""

    def teardown(self) -> None:
        """The Trainer call ends, with or without an error."""
