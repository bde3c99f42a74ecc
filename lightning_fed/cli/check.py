"""``lightning-fed check``: runs the start of a fit with ``IsolationCheck``.

::

    lightning-fed check --config experiment.yaml

It takes the arguments of ``fit``, trains on the CPU in one process, and stops after three epochs unless the command
line sets ``--trainer.max_epochs`` or ``--trainer.max_steps``. It saves no logs or checkpoints. The exit status is 1 if
a client does not train as if it were alone.
"""

from __future__ import annotations

import os
import sys
import tempfile
import warnings
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from lightning_fed._lightning import Checkpoint, DummyLogger, LightningModule, ProgressBar, SaveConfigCallback, Trainer
from lightning_fed.configuration.federated_cli import FederatedCLI
from lightning_fed.isolation.check import IsolationCheck
from lightning_fed.isolation.sandbox import is_forked

ONE_PROCESS = ("--trainer.accelerator=cpu", "--trainer.devices=1", "--trainer.num_nodes=1")
NO_OUTPUT = ("--trainer.logger=false", "--trainer.enable_model_summary=false")
LENGTHS = ("--trainer.max_epochs", "--trainer.max_steps")
EPOCHS = 3


class Passed(Exception):
    """Ends the fit before anything else runs."""


class StoppingCheck(IsolationCheck):
    """Ends the program with the fit, or after some epochs. The Trainer's limits stay, since schedules read them."""

    epochs: int | None = None

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self.epochs == 0 and self.compared and not is_forked():
            self._omitted = [f"epochs from {trainer.current_epoch} on (pass --trainer.max_epochs)"]
            self.on_train_end(trainer, pl_module)
        self.epochs = self.epochs and self.epochs - 1

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        super().on_train_end(trainer, pl_module)
        raise Passed


class CheckCLI(FederatedCLI):
    """Fits with the check, which takes its settings from an ``IsolationCheck`` in the config, if there is one."""

    def __init__(self, arguments: Sequence[str]) -> None:
        self._epochs = None if any(argument.startswith(LENGTHS) for argument in arguments) else EPOCHS
        super().__init__([*arguments])

    def instantiate_trainer(self, **settings: Any) -> Trainer:
        trainer = super().instantiate_trainer(**settings)
        callbacks: list[Any] = trainer.callbacks  # type: ignore[attr-defined]
        given = next((callback for callback in callbacks if isinstance(callback, IsolationCheck)), IsolationCheck())
        dropped = (Checkpoint, IsolationCheck, ProgressBar, SaveConfigCallback)
        callbacks[:] = [callback for callback in callbacks if not isinstance(callback, dropped)]
        check = StoppingCheck(given.num_clients, tolerance=given.tolerance, timeout=given.timeout)
        check.epochs = self._epochs
        callbacks.append(check)
        trainer.logger = DummyLogger()  # some callbacks require a logger
        return trainer


def main(arguments: Sequence[str] | None = None) -> int:
    """Run ``lightning-fed check``; returns the exit status.

    Args:
        arguments: what follows ``check``; None for those of the process.
    """
    arguments = sys.argv[1:] if arguments is None else arguments
    if not arguments or {"-h", "--help"} & {*arguments}:
        print(__doc__)
        return 0 if arguments else 2
    os.environ["CUDA_VISIBLE_DEVICES"] = ""  # autograd cannot be forked once it has started threads for GPUs
    with tempfile.TemporaryDirectory() as folder, warnings.catch_warnings(), suppress(Passed):
        warnings.filterwarnings("ignore", "LightningCLI's args parameter")
        CheckCLI(["fit", *arguments, *ONE_PROCESS, *NO_OUTPUT, f"--trainer.default_root_dir={folder}"])
    return 0
