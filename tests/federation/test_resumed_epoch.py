"""Resuming within an epoch, and from checkpoints that were saved after the fit."""

import warnings

import lightning.pytorch as pl
import pytest
import torch
from federations import FastClassifier, clients, loaders, silent_trainer
from lightning.pytorch.callbacks import ModelCheckpoint, StochasticWeightAveraging
from marks import ignore_checkpoint_notices

import lightning_fed as fed

pytestmark = [pytest.mark.integration, ignore_checkpoint_notices]


def fit(folder, resume=None, module=FastClassifier, callbacks=(), options=None, **settings):
    pl.seed_everything(0, verbose=False)
    saver = ModelCheckpoint(folder, "{step}", every_n_train_steps=1, save_top_k=-1)
    settings = {"callbacks": [*callbacks, saver], "enable_checkpointing": True, "limit_val_batches": 0, **settings}
    trainer = silent_trainer(fed.FedAvgStrategy(num_clients=3, **options or {}), **settings)
    trainer.fit(module(norm=False), loaders(clients(3, 8, 4))[0], ckpt_path=resume)
    return trainer


def assert_same(one, other):
    torch.testing.assert_close(one.lightning_module.state_dict(), other.lightning_module.state_dict(), rtol=0, atol=0)
    assert one.strategy.exchange.total_bytes == other.strategy.exchange.total_bytes


class Flipping(FastClassifier):
    """Reverses the order of the clients' losses after every epoch."""

    def __init__(self, norm):
        super().__init__(norm=norm)
        self.sign = 1

    def training_step(self, batch, batch_idx):
        return self.sign * super().training_step(batch, batch_idx)

    def on_train_epoch_end(self):
        self.sign = (-1) ** (self.current_epoch + 1)


def test_a_cohort_is_chosen_after_the_end_hooks_of_the_resumed_epoch(tmp_path):
    def run(name, resume=None):
        options = {"participation": fed.ClientCurriculum(1, rounds=50, start=0.34)}
        callback = pl.callbacks.LambdaCallback(on_train_epoch_end=lambda trainer, _: ends.append(trainer.global_step))
        return fit(tmp_path / name, resume, Flipping, [callback], options, max_epochs=2)

    ends = []
    whole = run("whole")
    assert_same(run("resumed", tmp_path / "whole" / f"step={ends[0]}.ckpt"), whole)


@pytest.mark.parametrize("step", [6, 8])
def test_stochastic_weight_averaging_resumes_within_an_epoch(step, tmp_path):
    def run(name, resume=None):
        averaging = StochasticWeightAveraging(0.01, swa_epoch_start=2, annealing_epochs=3)
        return fit(tmp_path / name, resume, callbacks=[averaging], max_epochs=4)

    whole = run("whole")
    assert_same(run("resumed", tmp_path / "whole" / f"step={step}.ckpt"), whole)


@pytest.mark.parametrize(("steps", "expected"), [(2, 1), (4, 0)])
def test_a_private_fit_that_stopped_within_a_round_warns_on_resuming(steps, expected, tmp_path):
    options = {"privacy": fed.UserLevelPrivacy(1.0, 1.0, 0.01), "weighting": "uniform"}
    fit(tmp_path, options=options, max_steps=steps).save_checkpoint(tmp_path / "end.ckpt")
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        fit(tmp_path / "again", tmp_path / "end.ckpt", options=options, max_epochs=2)
    assert sum("stopped within an epoch" in str(each.message) for each in caught) == expected


@pytest.mark.parametrize("validates", [False, True])
def test_a_layer_that_is_replaced_after_the_fit_reaches_the_resumed_clients(validates, tmp_path):
    trainer = fit(tmp_path, max_epochs=1, limit_val_batches=1)
    module, seen = trainer.lightning_module, []
    if validates:
        trainer.validate(module, loaders(clients(1))[1], verbose=False)
    module.net[4] = torch.nn.Linear(16, 4)
    module.net[0].bias.data.fill_(0.5)
    edited = torch.nn.utils.parameters_to_vector(module.parameters()).detach()
    trainer.save_checkpoint(tmp_path / "edited.ckpt")

    class Looking(FastClassifier):
        def training_step(self, batch, batch_idx):
            seen.append(torch.nn.utils.parameters_to_vector(self.parameters()).detach())
            return super().training_step(batch, batch_idx)

    fit(tmp_path / "again", tmp_path / "edited.ckpt", Looking, max_epochs=2)
    assert all(torch.equal(weights, edited) for weights in seen[:3])
