"""IsolationCheck names the client, the step and the shared value, and never passes without a comparison."""

import os
import threading

import numpy as np
import pytest
import torch
from leaking_programs import (
    CLIENTS,
    Augmented,
    Centering,
    ClassAttribute,
    DefaultArgument,
    Global,
    GlobalGenerator,
    GlobalTensor,
    Late,
    SavedTensor,
    Shifted,
    SlowAnnealing,
    TextFile,
    Unseeded,
    checked,
    closure,
    loader,
    named,
    report,
)
from module_zoo import Net

import lightning_fed as fed
from lightning_fed.callbacks import IsolationCheck
from lightning_fed.compression import TopK
from lightning_fed.federation import selection

pytestmark = pytest.mark.usefixtures("in_tmp_path")


@pytest.mark.parametrize(
    ("module", "value"),
    [
        (Global, "the global RUNNING_MEAN"),
        (GlobalTensor, "the global STATISTICS['mean']"),
        (GlobalGenerator, "the global NOISE"),
        (SlowAnnealing, "the global STEPS"),
        (closure, "the closure variable Closure.shift.previous"),
        (ClassAttribute, "the class attribute ClassAttribute.calls"),
        (DefaultArgument, "the default argument DefaultArgument.shift.history"),
        (TextFile, "the file {}/mean.txt"),
        (SavedTensor, "the file {}/mean.pt"),
    ],
)
def test_a_shared_value_is_named(module, value, tmp_path):
    message = report(module())
    assert message.startswith("Client 2 does not train as if it were alone: after step 0 of round 0, its weights")
    assert named(message) == [value.format(tmp_path)]


def test_a_model_so_large_that_clients_run_ahead_is_checked(monkeypatch):
    monkeypatch.setattr(selection, "RUN_AHEAD_PARAMETERS", 0)
    strategy = fed.FedAvgStrategy(num_clients=CLIENTS)
    assert checked(Net(), strategy) == {0: 3, 2: 3} and strategy.fit.joint_step.rounds_ahead == 1
    assert named(report(Global())) == ["the global RUNNING_MEAN"]


def test_the_first_differing_step_is_named():
    message = report(Late())
    assert message.startswith("Client 0 does not train as if it were alone: after step 2 of round 0")
    assert named(message) == ["the class attribute Late.latest"]


def test_a_callback_is_named():
    assert named(report(Net(), callbacks=[Centering()])) == ["the callback's attribute Centering.mean"]


def test_an_unseeded_generator_is_suggested():
    message = report(Unseeded())
    assert "unseeded generator" in message and "minibatch differs" not in message and not named(message)


def test_unseeded_augmentation_points_to_the_data():
    data = loader(Augmented(lambda: np.random.default_rng().normal()))
    assert "Its minibatch differs too" in report(Net(), data=data)


def test_a_tolerance_accepts_only_small_differences():
    assert checked(SlowAnnealing(), check=IsolationCheck(1, tolerance=1e-4)) == {2: 3}
    assert "tolerance" not in report(Global(), check=IsolationCheck(1, tolerance=1e-4))


def test_a_tolerance_does_not_hide_a_small_layer():
    class SmallHead(Global):
        def training_step(self, batch, batch_idx):
            return Net.training_step(self, batch, batch_idx) + self.scale * self.shift(batch[0])

    module = SmallHead()
    module.table, module.scale = torch.nn.Parameter(torch.ones(10_000)), torch.nn.Parameter(torch.ones(()))
    assert named(report(module, check=IsolationCheck(1, tolerance=1e-4))) == ["the global RUNNING_MEAN"]


def test_a_large_constant_does_not_hide_a_difference():
    (module := Global()).register_buffer("mask", torch.full((3,), -1e20))
    assert "tolerance" not in report(module, check=IsolationCheck(1, tolerance=1e-4))


@pytest.mark.parametrize(
    ("strategy", "where"),
    [
        (lambda: fed.DFedSAMStrategy(num_clients=CLIENTS), "round 0, its weights"),
        (lambda: fed.FedAvgStrategy(num_clients=CLIENTS, cohort_size=2), "round 0, its weights"),
        (lambda: fed.EControlStrategy(TopK(0.5), num_clients=CLIENTS), "round 0, its gradients"),
    ],
    ids=["DFedSAM", "sampled", "EControl"],
)
def test_leaks_are_found_under_other_strategies(strategy, where):
    assert where in report(Global(), strategy())


def test_a_leak_is_found_with_vectorized_clients():
    strategy = fed.FedAvgStrategy(num_clients=CLIENTS, clients_per_step="auto")
    assert named(report(Global(), strategy)) == ["the global RUNNING_MEAN"]


def test_rounds_of_one_step_are_checked_until_a_late_leak_shows():
    assert "step 0 of round 2" in report(Late(), fed.FedAvgStrategy(num_clients=CLIENTS, local_steps=1), max_epochs=4)


def test_a_leak_in_a_later_phase_is_found():
    class SecondPhase(Global):
        def shift(self, x):
            return super().shift(x) if self.global_step >= 3 else 0.0

    strategy = fed.DittoStrategy(num_clients=CLIENTS, evaluate="clients")
    assert "after step 3 of round 0" in report(SecondPhase(), strategy)


def test_a_round_that_max_steps_ends_is_compared():
    assert "step 0 of round 0" in report(Global(), max_steps=1)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (lambda: {"strategy": "auto"}, "Pass a strategy"),
        (lambda: {"strategy": fed.FedAvgStrategy(num_clients=1)}, "needs two clients in one process"),
        (lambda: {"strategy": fed.FedAvgStrategy(num_clients=CLIENTS, cohort_size=1)}, "cohort_size of at least 2"),
        (lambda: {"strategy": fed.FedAvgStrategy(participation=fed.ClientCurriculum(1, 4))}, "two clients per round"),
        (lambda: {"strategy": fed.FedAvgStrategy(participation=fed.ClientCurriculum(2, 99))}, "admits only one until"),
        (lambda: {"module": Net(lambda parameters: torch.optim.SGD(parameters, lr=0.0))}, "compared nothing"),
        (lambda: {"max_epochs": 0}, "compared nothing"),
    ],
    ids=["no federation", "one client", "cohort of one", "curriculum of one", "slow start", "no change", "no training"],
)
def test_it_does_not_pass_without_a_comparison(options, message):
    with pytest.raises(ValueError, match=message):
        checked(**{"module": Net(), **options()})


class InChild(Shifted):
    def __init__(self, action):
        super().__init__()
        self.action, self.parent = action, os.getpid()

    def shift(self, x):
        if os.getpid() != self.parent:
            with open("left-behind", "w"):
                self.action()
        return 0.0


@pytest.mark.parametrize(
    ("action", "timeout", "message"),
    [
        (lambda: threading.Event().wait(), 0.5, "made no progress for timeout=0.5"),
        (lambda: os._exit(3), 60, "crashed"),
        (lambda: 1 / 0, 60, "raised ZeroDivisionError"),
    ],
    ids=["hang", "crash", "exception"],
)
def test_a_failed_fork_is_an_error_and_leaves_no_file(action, timeout, message, tmp_path):
    with pytest.raises(ValueError, match=f"could not train client 0 alone.*{message}"):
        checked(InChild(action), check=IsolationCheck(timeout=timeout))
    assert not any(tmp_path.iterdir())


def test_an_error_of_the_program_is_its_own():
    class Broken(Shifted):
        def shift(self, x):
            raise KeyError("mine")

    with pytest.raises(KeyError, match="mine"):
        checked(Broken())
