"""Programs that rely on what 0.3.0 showed to their hooks, copies and checkpoints."""

import copy
import pickle

import lightning.pytorch as pl
import pytest
import torch
from federations import FastClassifier, clients, loaders, silent_trainer
from lightning.pytorch.callbacks import EarlyStopping, EMAWeightAveraging, LambdaCallback
from lightning.pytorch.tuner import Tuner

import lightning_fed as fed
from lightning_fed.federation.steps.rules import LocalRule


def fitted(strategy, kind=FastClassifier, num_clients=2, **settings):
    """Each client has three minibatches."""
    torch.manual_seed(0)
    trainer = silent_trainer(strategy, **{"max_epochs": 2, **settings})
    trainer.fit(kind(norm=False, dropout=0.0), *loaders(clients(num_clients), shuffle=False))
    return trainer


class GradientNorms(pl.Callback):
    def __init__(self):
        self.norms = []

    def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
        self.norms.append(pl_module.net[0].weight.grad.norm().item())


def test_a_callback_reads_gradients_after_the_last_step_of_a_round():
    fitted("auto", num_clients=1, callbacks=(plain := GradientNorms()))
    fitted("fedavg", num_clients=1, callbacks=(alone := GradientNorms()))
    fitted("gossip", callbacks=(gossip := GradientNorms()))
    assert alone.norms == pytest.approx(plain.norms) and len({*gossip.norms}) == 6


def test_a_client_does_not_find_another_clients_gradients():
    found = []

    class Reads(FastClassifier):
        def on_before_zero_grad(self, optimizer):
            found.append(self.net[0].weight.grad)

    fitted("fedavg", Reads)
    assert found == [None] * 12


@pytest.mark.parametrize("hook", ["setup", "train_dataloader"])
def test_data_hooks_may_use_the_validation_interval(hook):
    seen, validated = [], []

    class Data(pl.LightningDataModule):
        def setup(self, stage):
            if hook == "setup":
                assert self.trainer.estimated_stepping_batches > 0

        def train_dataloader(self):
            seen.append(self.trainer.val_check_interval)
            self.trainer.val_check_interval = 5
            return loaders(clients(2))[0]

        def val_dataloader(self):
            return loaders(clients(2))[1]

    record = LambdaCallback(on_validation_end=lambda trainer, _: validated.append(trainer.global_step))
    trainer = silent_trainer("fedavg:2", max_epochs=2, val_check_interval=2, callbacks=record)
    with pytest.warns(UserWarning, match="val_check_interval=5 exceeds the 3"):
        trainer.fit(FastClassifier(), Data())
    assert seen[0] == 2 and validated == [3, 6]


def test_a_vectorized_strategy_is_copied_after_its_fit():
    assert copy.deepcopy(fitted(fed.FedAvgStrategy(clients_per_step=2)).strategy).num_clients == 2


def test_hooks_read_the_strategy_in_lr_find(in_tmp_path):
    seen = set()

    class Reads(FastClassifier):
        def on_validation_epoch_end(self):
            seen.add((self.trainer.strategy.round, self.trainer.strategy.num_clients))

    Tuner(silent_trainer("fedavg:2")).lr_find(Reads(), *loaders(clients(2)), num_training=8, update_attr=False)
    assert seen == {(0, 2)}


@pytest.mark.parametrize("weights_only", [True, False])
def test_a_module_that_is_cast_after_the_fit_is_saved_as_it_is(tmp_path, weights_only):
    trainer = fitted("fedavg")
    module = trainer.lightning_module
    trainer.validate(module, loaders(clients(2))[1], verbose=False)
    expected = copy.deepcopy(module.half().state_dict())
    trainer.save_checkpoint(tmp_path / "half.ckpt", weights_only=weights_only)
    torch.testing.assert_close(torch.load(tmp_path / "half.ckpt")["state_dict"], expected, rtol=0, atol=0)
    torch.testing.assert_close(module.state_dict(), expected, rtol=0, atol=0)


def test_an_averaging_callback_logs_per_step_in_a_round_that_is_cut():
    class Logs(EMAWeightAveraging):
        def on_train_batch_end(self, trainer, pl_module, *args):
            super().on_train_batch_end(trainer, pl_module, *args)
            pl_module.log("averaged", 1.0, on_step=True)

    fitted("fedavg", callbacks=(average := Logs()), max_steps=5, limit_val_batches=0)
    assert average._average_model.n_averaged == 5


def test_early_stopping_follows_a_training_metric_within_a_round():
    class Stalls(FastClassifier):
        def training_step(self, batch, batch_idx):
            self.log("score", 1.0)
            return super().training_step(batch, batch_idx)

    stop = EarlyStopping("score", patience=1, check_on_train_epoch_end=False)
    assert fitted("fedavg", Stalls, callbacks=stop, val_check_interval=1).global_step == 2


class Halved(LocalRule):
    def correct(self, g, y, local):
        g.mul_(0.5)


def test_a_used_pfedme_strategy_is_pickled_with_its_rule():
    strategy = fitted(fed.PFedMeStrategy(local_rule=Halved()), max_epochs=1, limit_val_batches=0).strategy
    assert isinstance(pickle.loads(pickle.dumps(strategy)).federation.rules[-1], Halved)


class Converts(fed.FedAvgStrategy):
    def __init__(self, sizes, scale=None, **options):
        sizes, scale = [*sizes], scale or 0.5
        options.pop("hook")
        super().__init__(**options)


def test_arguments_are_saved_as_the_constructor_has_converted_them():
    strategy = fitted(Converts((size for size in (1, 2)), hook=lambda: None, num_clients=2), max_epochs=1).strategy
    assert (strategy.fixed_settings["sizes"], strategy.fixed_settings["scale"]) == ([1, 2], 0.5)
    assert pickle.dumps(strategy)
