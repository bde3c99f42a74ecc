"""A method that divides by a round's learning rates resumes with those that its clients have applied."""

from functools import partial

import numpy as np
import pytest
from federations import FastClassifier, all_rows, clients, loaders, silent_trainer
from lightning.pytorch import seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from marks import ignore_checkpoint_notices
from ranks import run_ranks

from lightning_fed import FedAvgStrategy, FedNova, ScaffoldStrategy

pytestmark = [pytest.mark.integration, ignore_checkpoint_notices]

# FedNova's clients keep no state, so a rank's clients are not those of its block.
STRATEGIES = {"scaffold": ScaffoldStrategy, "fednova": partial(FedAvgStrategy, weighting=FedNova())}


class WarmsUp(FastClassifier):
    """Sets its rate in the step, which a rank whose clients have finished does not run."""

    def training_step(self, batch, batch_idx):
        self.trainer.optimizers[0].param_groups[0]["lr"] = 0.01 * (1 + self.global_step)
        return super().training_step(batch, batch_idx)


def fit(name, devices, step, directory, resume=None):
    """Clients take 3, 4, 6 and 7 steps a round, or the reverse with a negative ``step``."""
    seed_everything(0, verbose=False)
    strategy = STRATEGIES[name](num_clients=4)
    keep = ModelCheckpoint(directory, filename="{step}", save_top_k=-1, every_n_train_steps=6)
    trainer = silent_trainer(strategy, devices, max_epochs=2, enable_checkpointing=True, callbacks=[keep])
    data = clients(4, smallest=10 if step > 0 else 28, step=step)
    trainer.fit(WarmsUp(norm=False), loaders(data)[0], ckpt_path=resume)
    return all_rows(strategy)


@pytest.mark.parametrize("name", STRATEGIES)
@pytest.mark.parametrize("step", [6, -6], ids=["first rank idle", "last rank idle"])
def test_a_checkpoint_with_an_idle_rank_resumes_on_any_number_of_ranks(name, step, tmp_path):
    whole, _ = run_ranks(2, fit, name, 2, step, tmp_path / "whole")
    checkpoint = tmp_path / "whole/step=6.ckpt"
    for devices in (1, 2, 3):
        for resumed in run_ranks(devices, fit, name, devices, step, tmp_path / f"on{devices}", checkpoint):
            np.testing.assert_allclose(resumed, whole, rtol=0, atol=0 if devices == 2 else 1e-6)
