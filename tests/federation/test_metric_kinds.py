"""Torchmetrics objects with state besides that of ``add_state``, and those that plain objects hold."""

from types import SimpleNamespace

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader
from torchmetrics import Metric, MetricTracker, RunningSum, SumMetric

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders

DATA = torch.arange(1.0, 7)


class Unregistered(Metric):
    def __init__(self):
        super().__init__()
        self.values = []

    def update(self, value):
        self.values.append(value.sum())

    def compute(self):
        return sum(self.values)


class Layer(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.held = [SumMetric()]


def tracker():
    (made := MetricTracker(SumMetric(), True)).increment()
    return made


class Sums(LightningModule):
    def __init__(self, holder):
        super().__init__()
        self.w, self.holder = torch.nn.Parameter(torch.zeros(())), holder

    @property
    def metric(self):
        return getattr(self.holder, "held", [self.holder])[0]

    def training_step(self, x):
        self.metric.update(x)
        return self.w.square()

    def on_train_epoch_end(self):
        self.result = self.metric.compute()
        getattr(self.metric, "increment", self.metric.reset)()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def clients():
    return ClientLoaders([*map(DataLoader, DATA.split([2, 4]))])


def fit(module, folder, path=None):
    saves = [ModelCheckpoint(folder, "{step}", every_n_train_steps=5, save_top_k=-1)]
    trainer = silent_trainer(FedAvgStrategy(), max_epochs=2, callbacks=saves, enable_checkpointing=True)
    trainer.fit(module, clients(), ckpt_path=path)
    return module.result


@pytest.mark.parametrize("make", [tracker, Layer, lambda: RunningSum(9), lambda: SimpleNamespace(held=[SumMetric()])])
def test_it_resumes_within_an_epoch(make, tmp_path):
    assert fit(Sums(make()), tmp_path) == fit(Sums(make()), tmp_path, tmp_path / "step=5.ckpt") == 21


def test_one_without_states_restarts_with_a_warning(tmp_path):
    fit(Sums(Unregistered()), tmp_path)
    with pytest.warns(UserWarning, match="Use add_state"):
        fit(Sums(Unregistered()), tmp_path, tmp_path / "step=5.ckpt")


def test_a_held_metric_that_steers_training_gets_a_warning(tmp_path):
    class Steers(Sums):
        def training_step(self, x):
            return super().training_step(x) * self.metric.compute()

    with pytest.warns(UserWarning, match="trains with SumMetric.compute"):
        fit(Steers(Layer()), tmp_path)


STATE_READS = {
    "sum_value": lambda metric: metric.sum_value,
    "metric_state": lambda metric: metric.metric_state["sum_value"],
}


@pytest.mark.parametrize("state", STATE_READS)
@pytest.mark.parametrize("first_step", [0, 5])
def test_a_state_that_steers_training_gets_a_warning(state, first_step):
    class Steers(Sums):
        def training_step(self, x):
            loss = super().training_step(x)
            return loss * STATE_READS[state](self.metric) if self.global_step >= first_step else loss

    with pytest.warns(UserWarning, match=f"trains with holder.{state},"):
        silent_trainer(FedAvgStrategy(), max_epochs=4).fit(Steers(SumMetric()), clients())
    assert "__getattribute__" not in vars(Metric)


@pytest.mark.filterwarnings("error:training_step trains with")
def test_a_state_that_is_only_logged_gets_no_warning():
    class Logs(Sums):
        def training_step(self, x):
            self.log("total", self.metric.sum_value.clone())
            self.metric(x + self.w)
            return self.w.square()

    silent_trainer(FedAvgStrategy(), max_epochs=3).fit(module := Logs(SumMetric()), clients())
    assert module.result == 21


@pytest.mark.parametrize("evaluate", ["personal", "both", "clients"])
@pytest.mark.parametrize("make", [Unregistered, SumMetric, Layer, lambda: RunningSum(99)])
def test_a_validation_hook_counts_each_sample_once_or_warns(make, evaluate, recwarn):
    class Validates(Sums):
        validation_step, on_validation_epoch_end = Sums.training_step, Sums.on_train_epoch_end
        on_train_epoch_end = LightningModule.on_train_epoch_end

        def training_step(self, x):
            return self.w.square()

    trainer = silent_trainer(FedAvgStrategy(evaluate=evaluate), max_epochs=1, num_sanity_val_steps=0)
    trainer.fit(module := Validates(make()), clients(), clients() if evaluate == "personal" else DataLoader(DATA))
    assert module.result == (42 if evaluate == "clients" else 21)
    assert any("change 'holder" in str(x.message) for x in recwarn) == (evaluate == "clients" or make is Unregistered)


def test_a_step_may_pass_arguments_to_compute(tmp_path):
    class Scaled(SumMetric):
        def compute(self, factor=1, *, shift=0):
            return factor * self.sum_value + shift

    class Computes(Sums):
        def on_train_batch_end(self, *_):
            values.append(self.metric.compute(2, shift=1))

    values = []
    fit(Computes(SimpleNamespace(held=[Scaled()])), tmp_path)
    assert values[-1] == 43
