"""Replay buffers, online probes, lazy layers, the learning rate finder, interruptions and pickled modules."""

import copy
import io
import signal
from functools import partial

import lightning.pytorch as pl
import pytest
import torch
from clients_apart import assert_as_alone
from federations import silent_trainer
from lightning.pytorch.tuner import Tuner
from module_zoo import FEATURES, Adversaries, Net, Recurrent, ReplayBuffer, Replaying, RevIN, Warmup
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import DFedSAMStrategy, EControlStrategy, FedAvgStrategy


def loader():
    x = torch.randn(24, FEATURES, generator=torch.Generator().manual_seed(0))
    return DataLoader(TensorDataset(x, x.sum(dim=1, keepdim=True)), 4)


def fitted(make, strategy=None, ckpt_path=None, max_epochs=2, **settings):
    torch.manual_seed(0)
    module = make()
    trainer = silent_trainer(strategy or FedAvgStrategy(num_clients=2), max_epochs=max_epochs, **settings)
    trainer.fit(module, loader(), ckpt_path=ckpt_path)
    return module


def assert_same(one, other):
    torch.testing.assert_close(one.state_dict(), other.state_dict(), rtol=0, atol=0)


class LateBuffer(Net):
    def on_train_start(self):
        self.replay = ReplayBuffer()

    def forward(self, x):
        return self.net(self.replay.mix(x))


class BufferPerEpoch(LateBuffer):
    on_train_epoch_start = LateBuffer.on_train_start


@pytest.mark.parametrize("make", [Replaying, LateBuffer, BufferPerEpoch])
def test_each_client_has_its_own_replay_buffer(make):
    assert_as_alone(make)
    assert_same(fitted(make, FedAvgStrategy(num_clients=1)), fitted(make, "auto"))


class Lazy(Net):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.LazyLinear(8), nn.LazyBatchNorm1d(), nn.BatchNorm1d(8), nn.LazyLinear(1))


class LazyCritic(Adversaries):
    def __init__(self):
        super().__init__()
        self.critic = nn.LazyLinear(1)


@pytest.mark.parametrize("make", [Replaying, LateBuffer, BufferPerEpoch, Recurrent, Lazy])
def test_resuming_is_exact(make, tmp_path):
    fitted(make, max_epochs=1).trainer.save_checkpoint(tmp_path / "first.ckpt")
    assert_same(fitted(make, ckpt_path=tmp_path / "first.ckpt"), fitted(make))


def test_lazy_layers_resume_under_sam(tmp_path, recwarn):
    fitted(Lazy, DFedSAMStrategy(num_clients=2), max_epochs=1).trainer.save_checkpoint(path := tmp_path / "first.ckpt")
    resumed = fitted(Lazy, DFedSAMStrategy(num_clients=2), ckpt_path=path)
    assert_same(resumed, fitted(Lazy, DFedSAMStrategy(num_clients=2)))
    assert not [each for each in recwarn if "first step" in str(each.message)]


def test_lazy_layers_keep_what_they_have_loaded():
    def loaded(make):
        (module := make()).load_state_dict(weights)
        return module

    def eager():
        (module := Lazy()).net = nn.Sequential(*(copy.deepcopy(layer) for layer in trained.net))
        return module

    weights = (trained := fitted(Lazy)).state_dict()
    assert_same(*(fitted(partial(loaded, make), DFedSAMStrategy(num_clients=2)) for make in (Lazy, eager)))


@pytest.mark.parametrize("make", [Lazy, LazyCritic])
def test_lazy_layers_train_as_in_plain_lightning(make):
    assert_same(fitted(make, FedAvgStrategy(num_clients=1, optimizer_state="keep")), fitted(make, "auto"))


class Probe(pl.Callback):
    def on_fit_start(self, trainer, module):
        module.probe = nn.Sequential(nn.BatchNorm1d(FEATURES), nn.Linear(FEATURES, 1))
        self.optimizer, self.losses = torch.optim.SGD(module.probe.parameters(), lr=0.1), []

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        self.optimizer.zero_grad()
        loss = (module.probe(batch[0]) - 10).square().mean()
        loss.backward()
        self.optimizer.step()
        self.losses.append(loss.item())


@pytest.mark.parametrize("strategy", [FedAvgStrategy, DFedSAMStrategy])
def test_an_online_probe_learns_and_leaves_the_network_alone(strategy):
    probed = fitted(RevIN, strategy(num_clients=2), callbacks=[probe := Probe()])
    assert_same(probed.net, fitted(RevIN, strategy(num_clients=2)).net)
    assert probe.losses[-1] < probe.losses[0] / 4


class EarlyProbe(Probe):
    on_fit_start = pl.Callback.on_fit_start

    def setup(self, trainer, module, stage):
        Probe.on_fit_start(self, trainer, module)


@pytest.mark.parametrize("strategy", [FedAvgStrategy, DFedSAMStrategy, EControlStrategy])
def test_a_probe_added_in_setup_equals_one_added_later_and_is_resumed(strategy, tmp_path):
    def probed(probe, **settings):
        return fitted(Net, strategy(num_clients=2), callbacks=[probe()], **settings)

    whole = probed(EarlyProbe)
    assert_same(whole, probed(Probe))
    probed(EarlyProbe, max_epochs=1).trainer.save_checkpoint(tmp_path / "first.ckpt")
    assert_same(probed(EarlyProbe, ckpt_path=tmp_path / "first.ckpt"), whole)


def test_a_probe_that_the_training_step_trains_too_is_rejected():
    class UsesProbe(Net):
        def forward(self, x):
            return self.net(x) + self.probe(x)

    with pytest.raises(ValueError, match="training_step trains it too"):
        fitted(UsesProbe, callbacks=[EarlyProbe()])


class Tunable(Net):
    def __init__(self, lr=1e-6):
        super().__init__()
        self.lr = lr

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), self.lr)


def test_lr_find_suggests_the_rate_of_plain_lightning_and_the_fit_uses_it(tmp_path):
    results = []
    for strategy in ("auto", FedAvgStrategy(num_clients=2)):
        torch.manual_seed(0)
        module, trainer = Tunable(), silent_trainer(strategy, max_epochs=4, default_root_dir=tmp_path)
        results.append((Tuner(trainer).lr_find(module, loader(), min_lr=1e-3, num_training=20).results, module.lr))
    assert results[0] == results[1] and module.lr > 1e-3
    trainer.fit(module, loader())
    assert_same(module, fitted(lambda: Tunable(module.lr), max_epochs=4))


def test_lr_find_validates_with_the_given_loader(tmp_path):
    calls = []

    class Validated(Tunable):
        def validation_step(self, batch, batch_idx):
            calls.append(self.global_step)

    results = []
    for strategy in ("auto", FedAvgStrategy(num_clients=2)):
        trainer = silent_trainer(strategy, default_root_dir=tmp_path)
        Tuner(trainer).lr_find(Validated(), loader(), loader(), num_training=30, update_attr=False)
        results.append(calls.copy())
        calls.clear()
    assert results[0] == results[1] != []


def reloaded(module):
    torch.save(module, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)


class SavesItself(Warmup):
    error = None

    def on_train_batch_end(self, *arguments):
        loaded = reloaded(self)
        assert_same(loaded, self)
        assert vars(loaded).keys() - {"_hparams"} == vars(Net()).keys()
        if self.error is not None and self.global_step == 2:
            raise self.error


@pytest.mark.parametrize(("error", "seen"), [(KeyError, KeyError), (KeyboardInterrupt, SystemExit)])
def test_the_module_can_be_saved_during_a_fit_and_is_restored_after_an_interruption(error, seen, monkeypatch):
    module, handler = SavesItself(), signal.getsignal(signal.SIGINT)
    monkeypatch.setattr(SavesItself, "error", error)
    with pytest.raises(seen):
        fitted(lambda: module)
    signal.signal(signal.SIGINT, handler)  # Lightning ignores Ctrl-C after the first one
    assert vars(module).keys() - {"_hparams"} == vars(Net()).keys()
    assert_same(reloaded(module), module)


class ResetsTeacher(Net):
    def __init__(self):
        super().__init__()
        self.teacher = copy.deepcopy(self.net).requires_grad_(False)

    def training_step(self, batch, batch_idx):
        if self.global_step % 2:
            self.teacher = copy.deepcopy(self.net).requires_grad_(False)
        return super().training_step(batch, batch_idx) + (self(batch[0]) - self.teacher(batch[0])).square().mean()


class StepsItself(Net):
    def training_step(self, batch, batch_idx):
        super().training_step(batch, batch_idx).backward()
        self.optimizers().step()
        self.optimizers().zero_grad()


def test_a_teacher_replaced_by_a_copy_is_per_client():
    assert_as_alone(ResetsTeacher)
    with_sam, without = (fitted(ResetsTeacher, DFedSAMStrategy(num_clients=2, rho=rho)) for rho in (1e-12, 0))
    torch.testing.assert_close(with_sam.state_dict(), without.state_dict())


@pytest.mark.filterwarnings("ignore:.*returned `?None")
def test_a_module_may_step_its_optimizer_during_automatic_optimization():
    assert_as_alone(StepsItself)
    with pytest.raises(ValueError, match=r"StepsItself calls optimizer.step\(\) itself"):
        fitted(StepsItself, DFedSAMStrategy(num_clients=2))


def test_a_validation_interval_beyond_the_split_epoch_validates_every_epoch():
    steps = []

    class Validates(Net):
        def validation_step(self, batch, batch_idx):
            steps.append(self.global_step)

    settings = {"val_check_interval": 5, "limit_val_batches": 1, "num_sanity_val_steps": 0}
    trainer = silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=2, **settings)
    with pytest.warns(UserWarning, match="val_check_interval=5 exceeds the 3 Trainer steps"):
        trainer.fit(Validates(), loader(), loader())
    assert steps == [3, 6]
    assert trainer.val_check_interval == 5


def test_a_probe_may_run_a_batch_norm_encoder_in_training_mode():
    class Normalized(Net):
        def __init__(self):
            super().__init__()
            self.net.insert(0, nn.BatchNorm1d(FEATURES))

    class EncoderProbe(Probe):
        def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
            super().on_train_batch_end(trainer, module, outputs, [module.net[0](batch[0]).detach()], batch_idx)

    probed = fitted(Normalized, callbacks=[probe := EncoderProbe()])
    assert_same(probed.net, fitted(Normalized).net)
    assert probed.probe[0].num_batches_tracked == 12  # the minibatches of both clients
    assert "on_train_batch_end" not in vars(probe)


@pytest.mark.parametrize("kind", [FedAvgStrategy, DFedSAMStrategy])
def test_a_strategy_serves_a_second_trainer_with_the_same_settings(kind):
    strategy = kind(num_clients=2)
    assert_same(fitted(Net, strategy), fitted(Net, strategy))
    with pytest.raises(ValueError, match="Create a new strategy"):
        fitted(Net, strategy, precision="bf16-mixed")
