"""Runs the transfer hooks of the module or the data module in each client's turn."""

from __future__ import annotations

from torch.utils.data import DataLoader, Dataset

from lightning_fed.federation.plan.data_generators import DataGenerators, seeded
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.plan.randomness import Stream, derive_seed, seed_generators
from lightning_fed.federation.steps.hooks_in_use import has_transfer_hooks
from lightning_fed.federation.steps.local_step import LocalStep


class TransferHooks:
    """Moves minibatches to the device if user code takes part in that.

    Lightning transfers a batch before the round has started, when clients do not have their models yet.

    Attributes:
        are_in_use: otherwise the strategy moves all minibatches at once.
    """

    def __init__(self, local: LocalStep) -> None:
        self._local, module = local, local.module
        datamodule = module.trainer.datamodule  # type: ignore[attr-defined]
        self.are_in_use = has_transfer_hooks(module) or has_transfer_hooks(datamodule)
        owners = [datamodule] if has_transfer_hooks(datamodule) else []
        self._generators = DataGenerators(*owners, skip=(Dataset, DataLoader))

    def run(self, joint: JointBatch) -> None:
        """Replace each minibatch with what the hooks make of it."""
        local, module = self._local, self._local.module
        joint.separate()
        for part in joint.parts:
            seed = derive_seed(Stream.TRANSFER, local.seed_of(part))
            with local.turn(part), seeded(self._generators.current(joint.round), seed):
                seed_generators(seed, local.device)
                part.batch = module.trainer.strategy.batch_to_device(module._on_before_batch_transfer(part.batch))
        local.settle()
        seed_generators(derive_seed(Stream.TRANSFER, local.federation.seed, joint.round, joint.index), local.device)
