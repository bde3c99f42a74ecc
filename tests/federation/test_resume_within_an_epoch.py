"""A checkpoint within an epoch keeps the clients' accumulated gradients, and what every rank has logged so far."""

import pytest
import torch
from federations import clients, silent_trainer
from gpu.training import Net, SaveAfter
from marks import ignore_checkpoint_notices
from ranks import run_ranks
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy

pytestmark = ignore_checkpoint_notices


def fit(save=None, resume=None, **settings):
    torch.manual_seed(0)
    callbacks = [SaveAfter(save, batches=1)] if save else []
    trainer = silent_trainer(FedAvgStrategy(num_clients=4), max_epochs=1, callbacks=callbacks, **settings)
    trainer.fit(module := Net(norm=False), DataLoader(clients(4), 4), ckpt_path=resume)
    return module.state_dict(), float(trainer.callback_metrics["train/loss"])


def test_within_an_accumulation_window(tmp_path):
    whole = fit(save=tmp_path / "a.ckpt", accumulate_grad_batches=2)
    torch.testing.assert_close(fit(resume=tmp_path / "a.ckpt", accumulate_grad_batches=2), whole, rtol=0, atol=0)


def on_two_ranks(path):
    return fit(save=path, devices=2)[1]


@pytest.mark.integration
def test_one_rank_continues_the_epoch_means_of_two(tmp_path):
    loss, _ = run_ranks(2, on_two_ranks, tmp_path / "a.ckpt")
    assert fit(resume=tmp_path / "a.ckpt")[1] == pytest.approx(loss, abs=1e-6)
