"""The state through which one call of ``training_step`` could pass data to the next."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from lightning_fed._lightning import LightningModule
from lightning_fed.features.sample_privacy.checks import reject
from lightning_fed.federation.plan.data_generators import seeded
from lightning_fed.federation.plan.randomness import seed_generators
from lightning_fed.module_state.checksums import mark
from lightning_fed.module_state.objects import LIBRARIES
from lightning_fed.module_state.snapshot import Snapshot, Usage


class StepState(Snapshot):
    """A snapshot of the module without its parameters, the user's callbacks, the data module and the schedule.

    Attributes:
        generators: the random generators among them, and the given ones.
        was_changed: a block under :meth:`undone` has had side effects.
    """

    def __init__(self, module: LightningModule, usage: Usage, generators: Sequence[Any] = ()) -> None:
        trainer: Any = module.trainer
        super().__init__({id(trainer.strategy), id(trainer.strategy.federation)}, usage)
        self.add(module)
        self._references.add(trainer.callbacks)
        for callback in trainer.callbacks:
            if type(callback).__module__.partition(".")[0] not in LIBRARIES:
                self.add_attributes(callback)
        if trainer.datamodule is not None:
            self.add_dict(vars(trainer.datamodule))
        self.generators = [*generators, *(generator for generator, _ in self._generators)]
        self.was_changed, self._device, self._hooks = False, module.device, trainer.strategy.federation.bank.own.hooks
        self._marks = [mark(tensor) for tensor, *_ in self._tensors]
        self._local = local = trainer.strategy.fit.joint_step.local
        self._schedule = self._settings()
        self._restorers = local.bank.training.entries.restorer(), local.schedulers.restorer()

    def _settings(self) -> list[Any]:
        """The optimizers' hyperparameters and the schedulers' positions."""
        groups = self._local.bank.training.entries.hyperparameters()
        values = [group[key] for group, keys in groups for key in sorted(keys) if key != "params"]
        values += [attributes.get("last_epoch") for attributes, _ in self._local.schedulers.attributes()]
        return [mark(each) if torch.is_tensor(each) else each for each in values]

    def restore(self) -> None:
        super().restore()
        for restore in self._restorers:
            restore()

    def differs(self) -> bool:
        """Whether something has changed since the snapshot; never waits for a GPU."""
        return (
            not self.is_current()
            or self._schedule != self._settings()
            or self._marks != [mark(tensor) for tensor, *_ in self._tensors]
            or any(old is not None and old.is_cpu and not torch.equal(now, old) for _, now, old, _ in self._tensors)
            or any(now.tobytes() != old.tobytes() for now, old, _ in self._arrays)
        )

    @contextmanager
    def undone(self, seed: int) -> Iterator[None]:
        """Run a block with all generators seeded, and restore the state afterwards."""
        seed_generators(seed, self._device)
        try:
            with seeded(self.generators, seed), self._hooks.repeated_pass():
                yield
        finally:
            self.was_changed = self.was_changed or self.differs()
            lost = self.learn()
            self.restore()
            reject((lost, "a training_step that writes a large tensor for some samples only", "Keep it constant"))
