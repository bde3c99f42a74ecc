"""Clients that run ahead give the same bits and logs as in the usual order."""

import math
import os
import signal
import warnings
from functools import partial

import lightning.pytorch as pl
import pytest
import torch
import torchmetrics as tm
from federations import CLASSES, FEATURES, clients, silent_trainer
from lightning.pytorch.callbacks import LambdaCallback, LearningRateMonitor, ModelCheckpoint, TQDMProgressBar
from lightning.pytorch.loggers import CSVLogger
from ranks import run_ranks
from torch import nn
from torch.utils.data import DataLoader, Dataset

from lightning_fed import DFedSAMStrategy, DiLoCoStrategy, FedAvgStrategy, GossipStrategy, ScaffoldStrategy
from lightning_fed._lightning.patches import Patch
from lightning_fed.data import FederatedDataset
from lightning_fed.federation import selection

SEEN, TOTAL, SMALL = [], torch.zeros(5000), torch.zeros(3)


class Program(pl.LightningModule):
    def __init__(self, body=None, optimizer=torch.optim.AdamW):
        super().__init__()
        layers = nn.Linear(FEATURES, 7), nn.BatchNorm1d(7), nn.Dropout(0.2), nn.ReLU(), nn.Linear(7, CLASSES)
        self.net, self.body, self.optimizer = nn.Sequential(*layers), body, optimizer
        self.accuracy, self.mean = tm.Accuracy("multiclass", num_classes=CLASSES), tm.MeanMetric()
        self.outputs, self.scale = [], torch.ones(())
        self.net[0].bias.requires_grad_(False)

    def training_step(self, batch, batch_idx):
        logits = self.net(batch[0].mul_(2))
        loss = nn.functional.cross_entropy(logits, batch[1]) * self.scale.item() / (1 + self.global_step + batch_idx)
        self.accuracy(logits, batch[1])
        self.log_dict({"loss": loss, "accuracy": self.accuracy}, on_epoch=True, prog_bar=True)
        loop = self.trainer.fit_loop.epoch_loop
        of_epoch = loop.automatic_optimization.optim_progress.optimizer.step.current.completed
        self.log_dict({"logger step": float(loop._batches_that_stepped), "step of epoch": float(of_epoch)})
        self.log("ends", float(self.trainer.is_last_batch), on_epoch=True, reduce_fx=torch.sum)
        if self.body and (self.current_epoch, batch_idx, self.trainer.strategy.client_id) == (1, 1, "2"):
            self.body(self, loss)
        return loss

    def on_train_epoch_end(self):
        gradient = self.net[0].weight.grad
        self.log_dict({"gradient": 0.0 if gradient is None else gradient.sum(), "kept": float(len(self.outputs))})

    def configure_optimizers(self):
        optimizer = self.optimizer(self.parameters(), lr=0.05)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]


def fit(runs_ahead, make=FedAvgStrategy, module=Program, data=None, path=None, callbacks=list, **settings):
    pl.seed_everything(0, verbose=False)
    SEEN.clear()
    TOTAL.zero_()
    SMALL.zero_()
    settings = {"max_epochs": 3, "log_every_n_steps": 1, "logger": CSVLogger("logs"), **settings}
    trainer = silent_trainer(make(), callbacks=callbacks(), **settings)
    with Patch(selection, "RUN_AHEAD_PARAMETERS", 0 if runs_ahead else math.inf):
        trainer.fit(module(), data() if data else DataLoader(clients(4, 10, 2), 4, shuffle=True), ckpt_path=path)
    return trainer


def rounds_ahead(**program):
    """Of a fit that is asserted to equal the one in the usual order."""
    results = []
    for runs_ahead in (False, True):
        trainer = fit(runs_ahead, **program)
        with open(trainer.logger.experiment.metrics_file_path) as file:
            outside = [*SEEN], TOTAL.sum(), SMALL.sum()
            results.append((trainer.model.state_dict(), file.read(), trainer.global_step, *outside))
    torch.testing.assert_close(results[1][0], results[0][0], rtol=0, atol=0)
    assert results[1][1:] == results[0][1:]
    return trainer.strategy.fit.joint_step.rounds_ahead


class Noisy(Dataset):
    def __init__(self, counts=False):
        self.data, self.counts, self.reads = clients(4, 12, 0), counts, 0

    def __len__(self):
        return len(self.data)

    def __getitem__(self, index):
        self.reads += self.counts
        return self.data[index][0] + torch.randn(FEATURES) + self.reads / 100, self.data[index][1]


def noisy(counts=False, **options):
    return lambda: DataLoader(FederatedDataset(data := Noisy(counts), data.data.client_indices), 4, **options)


pytestmark = pytest.mark.usefixtures("in_tmp_path")
PROGRAMS = {
    "the default Trainer": ({"enable_progress_bar": True, "enable_checkpointing": True}, 3),
    "FedProx on a sample": ({"make": partial(FedAvgStrategy, 3, 0.1, rounds_per_epoch=2, log_clients=True)}, 6),
    "DFedSAM": ({"make": DFedSAMStrategy, "precision": "64-true", "gradient_clip_val": 0.1}, 3),
    "bfloat16": ({"make": GossipStrategy, "precision": "bf16-true", "callbacks": lambda: [LearningRateMonitor()]}, 3),
    "misaligned minibatches": ({"data": lambda: DataLoader(clients(4, 9, 0), 3)}, 3),
    "augmentation": ({"data": noisy()}, 3),
    "workers": ({"data": noisy(num_workers=1, persistent_workers=True)}, 3),
    "a dataset with state": ({"data": noisy(counts=True)}, 0),
    "max_steps": ({"max_steps": 6}, 1),
    "a batch hook": ({"callbacks": lambda: [LambdaCallback(on_train_batch_end=lambda *_: None)]}, 0),
    "kept optimizers": ({"make": partial(DiLoCoStrategy, 3)}, 0),
    "SCAFFOLD": ({"make": ScaffoldStrategy, "module": partial(Program, None, torch.optim.SGD)}, 0),
}


@pytest.mark.parametrize(("program", "rounds"), PROGRAMS.values(), ids=PROGRAMS)
def test_both_orders_agree(program, rounds):
    assert rounds_ahead(**program) == rounds


EFFECTS = {
    "stops": lambda self, loss: setattr(self.trainer, "should_stop", True),
    "unfreezes": lambda self, loss: self.net[0].bias.requires_grad_(True),
    "sets a mode": lambda self, loss: self.net[1].eval(),
    "sets the rate": lambda self, loss: self.trainer.optimizers[0].param_groups[0].update(lr=0.2),
    "collects": lambda self, loss: self.outputs.append(loss.item()),
    "writes a tensor": lambda self, loss: self.scale.mul_(2),
    "writes a global list": lambda self, loss: SEEN.append(loss.item()),
    "writes a global tensor": lambda self, loss: TOTAL.add_(loss.item()),
    "writes through data": lambda self, loss: SMALL.data.add_(loss.item()),
    "reads a gradient": lambda self, loss: self.log("has gradient", float(self.net[0].weight.grad is not None)),
    "adds a hook": lambda self, loss: self.net.register_forward_hook(lambda _, __, y: 2 * y),
    "reads logs": lambda self, loss: self.log("read", self.trainer.callback_metrics["loss_step"]),
    "computes a metric": lambda self, loss: self.log("so far", self.accuracy.compute()),
    "reads a metric": lambda self, loss: self.log("hits", self.accuracy.tp.sum().float()),
    "sums floats": lambda self, loss: self.mean(loss),
    "uses the logger": lambda self, loss: self.logger.log_metrics({"own": 1}, 0),
    "prints": lambda self, loss: print("once"),
}


@pytest.mark.parametrize("effect", EFFECTS)
def test_a_late_effect_restarts_its_round_in_the_usual_order(effect, capsys):
    assert rounds_ahead(make=GossipStrategy, module=partial(Program, EFFECTS[effect])) == 1
    assert capsys.readouterr().out.count("once") == 2 * (effect == "prints")


def test_a_scheduler_that_the_module_keeps_and_steps():
    class Schedules(Program):
        def configure_optimizers(self):
            self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer(self.parameters()), 6)
            return self.scheduler.optimizer

        def training_step(self, batch, batch_idx):
            if self.global_step:
                self.scheduler.step()
            return super().training_step(batch, batch_idx)

    assert rounds_ahead(module=Schedules, max_epochs=2) == 0


def test_a_logger_that_the_module_keeps_gets_its_rows_in_order():
    class Logs(Program):
        def on_train_start(self):
            self.writer = self.logger.experiment

        def training_step(self, batch, batch_idx):
            self.writer.log_metrics({"own": batch[1].sum()}, self.global_step)
            return super().training_step(batch, batch_idx)

    assert rounds_ahead(module=Logs) == 0


@pytest.mark.parametrize("name", ["global_step", "calls"])
def test_a_dataset_that_reads_the_modules_progress(name):
    class Curriculum(Noisy):
        def __getitem__(self, index):
            return self.data[index][0] + getattr(self.module, name), self.data[index][1]

    class Counts(Program):
        calls = 0

        def train_dataloader(self):
            data = Curriculum()
            data.module = self
            return DataLoader(FederatedDataset(data, data.data.client_indices), 4)

        def training_step(self, batch, batch_idx):
            if name == "calls":
                self.calls += 1
            return super().training_step(batch, batch_idx)

    assert rounds_ahead(module=Counts, data=lambda: None) == 0


def test_a_step_that_reads_gradients_is_warned():
    class Reads(Program):
        def training_step(self, batch, batch_idx):
            self.log_dict(pl.utilities.grad_norm(self, 2))
            return super().training_step(batch, batch_idx)

    class Clears(Program):
        def training_step(self, batch, batch_idx):
            self.zero_grad()
            return super().training_step(batch, batch_idx)

    for module, count in ((Reads, 1), (Clears, 0)):
        with warnings.catch_warnings(record=True) as heard:
            warnings.simplefilter("always")
            fit(False, module=module)
        assert sum("on_before_optimizer_step" in str(each.message) for each in heard) == count
    assert "grad" not in vars(nn.Parameter)


def test_a_tensor_that_the_first_step_writes_stays_the_clients_own():
    class Decays(Program):
        def training_step(self, batch, batch_idx):
            self.scale.mul_(0.9)
            return super().training_step(batch, batch_idx)

    assert rounds_ahead(module=Decays) == 0


@pytest.mark.parametrize(("effect", "rounds"), [(None, 3), ("prints", 1), ("collects", 1)])
@pytest.mark.parametrize("make", [GossipStrategy, FedAvgStrategy])
def test_clients_keep_their_own_numbers_and_flags(make, effect, rounds):
    class Counts(Program):
        calls = 0

        def training_step(self, batch, batch_idx):
            self.calls, self.kind = self.calls + 1, "classifier"
            if self.current_epoch:
                self.later = getattr(self, "later", 1.0) * 0.9
                self.log("later", self.later)
            return super().training_step(batch, batch_idx) * self.calls

        def on_train_epoch_end(self):
            self.log("calls", float(self.calls))

    assert rounds_ahead(make=make, module=partial(Counts, EFFECTS.get(effect))) == rounds


def test_a_lazy_registry_is_not_read():
    class Lazy(dict):
        def keys(self):
            pytest.fail("it would import every entry")

        __iter__ = __len__ = keys

    assert rounds_ahead(module=type("WithRegistry", (Program,), {"registry": Lazy(), "__module__": __name__})) == 3


def test_an_error_is_raised_in_its_own_step():
    with pytest.raises(KeyError, match="5"):
        fit(True, module=partial(Program, lambda self, loss: {}[self.global_step]))


def test_one_client_at_a_time_has_optimizer_state():
    def count(self, loss):
        self.log("states", float(sum(map(self.trainer.strategy.bank.training.has_stepped, range(4)))), on_epoch=True)

    assert [fit(each, module=partial(Program, count)).callback_metrics["states"] for each in (False, True)] == [4, 1]


def test_the_progress_bar_moves_with_the_work():
    class Bar(TQDMProgressBar):
        def get_metrics(self, trainer, module):
            SEEN.append((self.train_progress_bar.n, len(trainer.strategy.federation.position.steps_taken.get(0, ()))))
            return {}

    fit(True, data=noisy(), callbacks=lambda: [Bar()], enable_progress_bar=True, max_epochs=1)
    assert SEEN[:3] == [(1, 2), (2, 3), (3, 0)]


@pytest.mark.parametrize("make", [FedAvgStrategy, GossipStrategy])
@pytest.mark.parametrize("resumes_ahead", [True, False])
def test_sigterm_saves_the_steps_that_were_taken(make, resumes_ahead):
    ended = partial(Program, lambda *_: os.kill(os.getpid(), signal.SIGTERM))
    saving = {"callbacks": lambda: [ModelCheckpoint("saved", save_last=True)], "enable_checkpointing": True}
    with pytest.raises(SystemExit):
        fit(True, make, ended, **saving)
    assert torch.load("saved/last.ckpt")["global_step"] == 5
    resumed, whole = fit(resumes_ahead, make, path="saved/last.ckpt", max_epochs=2), fit(False, make, max_epochs=2)
    torch.testing.assert_close(resumed.model.state_dict(), whole.model.state_dict(), rtol=0, atol=0)
    for name in ("loss_epoch", "accuracy_epoch"):
        assert resumed.callback_metrics[name] == whole.callback_metrics[name]


def test_a_resumed_fit_warns_if_it_ends_before_steps_that_were_taken():
    ended = partial(Program, lambda *_: os.kill(os.getpid(), signal.SIGTERM))
    with pytest.raises(SystemExit):
        fit(
            True,
            FedAvgStrategy,
            ended,
            callbacks=lambda: [ModelCheckpoint("saved", save_last=True)],
            enable_checkpointing=True,
        )
    with pytest.warns(UserWarning, match="holds later steps of some clients"):
        fit(True, FedAvgStrategy, path="saved/last.ckpt", max_steps=6)


def on_ranks():
    ahead, usual = (fit(each, GossipStrategy, devices=2, logger=False) for each in (True, False))
    torch.testing.assert_close(ahead.model.state_dict(), usual.model.state_dict(), rtol=0, atol=0)
    return ahead.strategy.fit.joint_step.rounds_ahead, ahead.callback_metrics == usual.callback_metrics


@pytest.mark.integration
def test_two_ranks():
    assert run_ranks(2, on_ranks) == [(3, True)] * 2
