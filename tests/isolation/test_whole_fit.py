"""IsolationCheck covers later rounds, all clients, validation and epoch hooks, and names only what causes a leak."""

import gc
import os
import socket
from collections import Counter, defaultdict
from pathlib import Path

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from leaking_programs import BATCH, CLIENTS, SAMPLES, Shifted, checked, loader, named, regression, report
from module_zoo import Net
from torch.utils.data import DataLoader, Subset
from torchmetrics import MeanMetric

import lightning_fed as fed
from lightning_fed.callbacks import IsolationCheck
from lightning_fed.data import ClientLoaders
from lightning_fed.isolation.coverage import Coverage, least_checked
from lightning_fed.isolation.differences import smallest
from lightning_fed.isolation.sandbox import run_forked

pytestmark = pytest.mark.usefixtures("in_tmp_path")
integration = pytest.mark.integration
STATE = {}
CALLS = 0
LOSSES = []
KEYS, ENTRIES = [], []
MEANS = defaultdict(float)


@pytest.fixture(autouse=True)
def fresh_globals():
    for collection in (STATE, LOSSES, KEYS, ENTRIES, MEANS):
        collection.clear()
    STATE.update(last=0.0, center=0.0)


def own_validation():
    data = regression()
    parts = [Subset(data, range(client * SAMPLES, client * SAMPLES + BATCH)) for client in range(CLIENTS)]
    return ClientLoaders([DataLoader(part, BATCH) for part in parts])


def one_step(clients=CLIENTS, **options):
    return fed.FedAvgStrategy(num_clients=clients, local_steps=1, **options)


class Bookkeeping(Shifted):
    """Changes a counter, a list, a log, a cache and a value per client, none of which connects clients."""

    def shift(self, x):
        global CALLS
        CALLS += 1
        LOSSES.append(float(x.std()))
        with open("steps.log", "a+") as log:
            print(CALLS, file=log)
        if (key := float(x.sum())) not in KEYS:
            KEYS.append(key)
            ENTRIES.append(x.mean())
        client = self.trainer.strategy.client_id
        MEANS[client] = 0.5 * MEANS[client] + float(ENTRIES[KEYS.index(key)])
        return MEANS[client]


class AfterWarmUp(Bookkeeping):
    def shift(self, x):
        shift, STATE["last"] = STATE["last"], float(x.mean())
        return super().shift(x) + shift * min(self.current_epoch, 1)


@integration
def test_a_leak_from_the_second_epoch_is_named_among_innocent_values():
    message = report(AfterWarmUp(), one_step(), max_epochs=2)
    assert "of round 1" in message and named(message) == ["the global STATE['last']"]


@integration
def test_innocent_values_pass_and_the_verdict_says_what_was_checked(caplog):
    assert checked(Bookkeeping(), one_step(), max_epochs=2) == {0: 1, 1: 1, 2: 2}
    assert "clients 0-2 trained as if they were alone, in turn, in rounds 0-1 (4 local steps" in caplog.text
    assert "epoch hooks (1 of 1 times" in caplog.text and "Not checked: validation; code that runs" in caplog.text


@integration
def test_a_client_is_found_before_its_turn():
    class OneReads(Shifted):
        def shift(self, x):
            shift, STATE["last"] = STATE["last"], float(x.mean())
            return shift * (self.trainer.strategy.client_id == "2")

    message = report(OneReads(), one_step(5), loader(regression(5)))
    assert message.startswith("Client 2 does") and named(message) == ["the global STATE['last']"]


@integration
def test_two_leaks_are_both_named():
    class Counting(pl.Callback):
        def on_before_optimizer_step(self, trainer, module, optimizer):
            self.steps = getattr(self, "steps", 0) + 1
            module.net[2].bias.grad /= self.steps

    class Reading(Bookkeeping):
        def shift(self, x):
            shift, STATE["last"] = STATE["last"], float(x.mean())
            return super().shift(x) + shift

    causes = named(report(Reading(), one_step(), callbacks=[Counting()]))
    assert sorted(causes) == ["the callback's attribute Counting.steps", "the global STATE['last']"]


@integration
def test_a_value_that_the_search_misses_blames_nothing(monkeypatch):
    class Environment(Bookkeeping):
        def shift(self, x):
            shift, os.environ["LAST_MEAN"] = float(os.environ["LAST_MEAN"]), str(float(x.mean()))
            return super().shift(x) + shift

    monkeypatch.setenv("LAST_MEAN", "0")
    message = report(Environment(), one_step())
    assert "No shared value was shown" in message and not named(message)


class WrittenOnce(Shifted):
    """The first client to train sets a value that counts only from the third epoch on."""

    def shift(self, x):
        STATE["center"] = STATE["center"] or float(x.mean())
        return STATE["center"] * (self.current_epoch >= 2)


class CopiedGlobal(Bookkeeping):
    def shift(self, x):
        STATE["last"] = float(x.mean())
        return super().shift(x) + STATE["center"]

    def on_train_epoch_end(self):
        STATE["center"] = STATE["last"]


class Centered(Shifted):
    center = 0.0

    def shift(self, x):
        self.see(x)
        return self.center

    def see(self, x):
        pass


class CopiedFile(Centered):
    def see(self, x):
        Path("last").write_text(str(float(x.mean())))

    def on_train_epoch_end(self):
        self.center = float(Path("last").read_text())


class FirstClients(Centered):
    def see(self, x):
        self.last = x.mean(dim=0)

    def on_train_epoch_end(self):
        self.center = self.last.clone()


class Gathered(Centered):
    def __init__(self):
        super().__init__()
        self.seen = []

    def see(self, x):
        self.seen.append(x.mean())

    def on_train_epoch_end(self):
        self.center = float(torch.stack(self.seen).mean())
        self.seen.clear()


class FirstSample(Centered):
    def on_train_epoch_start(self):
        self.center = self.trainer.train_dataloader.dataset[0][0].clone() * self.current_epoch


class SetOnce(FirstClients):
    """The hook runs in the first epoch only, and its value counts from the third on."""

    def shift(self, x):
        return super().shift(x) * (self.current_epoch >= 2)

    def on_train_epoch_end(self):
        if self.current_epoch == 0:
            super().on_train_epoch_end()


@integration
@pytest.mark.parametrize(
    ("module", "causes"),
    [
        (WrittenOnce, ["the global STATE['center']"]),
        (CopiedGlobal, ["the global STATE['last']", "the global STATE['center']"]),
        (CopiedFile, ["the file {}/last", "the module's attribute CopiedFile.center"]),
        (FirstClients, ["the module's attribute FirstClients.last", "the module's attribute FirstClients.center"]),
        (SetOnce, ["the module's attribute SetOnce.center"]),
        (Gathered, ["the module's attribute Gathered.seen", "the module's attribute Gathered.center"]),
        (FirstSample, ["their samples in TensorDataset", "the module's attribute FirstSample.center"]),
    ],
)
def test_a_leak_between_epochs_is_named(module, causes, tmp_path):
    assert named(report(module(), one_step(), max_epochs=3)) == [cause.format(tmp_path) for cause in causes]


@integration
def test_a_value_left_for_the_next_round_of_other_clients_is_named():
    class NextRound(Shifted):
        def shift(self, x):
            STATE[self.global_step] = float(x.mean())
            return STATE.get(self.global_step - 1, 0.0)

    strategy = one_step(6, cohort_size=2, rounds_per_epoch=3)
    assert named(report(NextRound(), strategy, loader(regression(6)))) == ["the global STATE[0]"]


class Validated(Shifted):
    def shift(self, x):
        return STATE["center"]

    def validation_step(self, batch, batch_idx):
        STATE["center"] = float(self(batch[0]).mean())


@integration
@pytest.mark.parametrize(
    ("evaluate", "validation", "cause"),
    [
        ("consensus", own_validation, "the validation of their data or models"),
        ("clients", lambda: DataLoader(regression(1), SAMPLES), "the validation of their data or models"),
        ("consensus", lambda: DataLoader(loader().dataset, SAMPLES), "their samples in TensorDataset"),
    ],
    ids=["own data", "own models", "partitioned data"],
)
def test_a_leak_through_validation_is_named(evaluate, validation, cause):
    kind = fed.DittoStrategy if evaluate == "clients" else fed.FedAvgStrategy
    strategy = kind(num_clients=CLIENTS, local_steps=1, evaluate=evaluate)
    message = report(Validated(), strategy, validation=validation(), max_epochs=2)
    assert named(message) == [cause, "the global STATE['center']"]


class Scheduled(Gathered):
    """Follows logged values, a metric and a mean over clients, and draws a random number in an epoch hook."""

    def __init__(self):
        super().__init__()
        self.metric, self.level = MeanMetric(), 0.0

    def see(self, x):
        super().see(x)
        self.level = float(x.mean())

    def validation_step(self, batch, batch_idx):
        loss = Net.training_step(self, batch, batch_idx)
        self.metric.update(loss)
        self.log("val", loss)
        LOSSES.append(float(loss))

    def on_train_epoch_end(self):
        self.log("seen", torch.stack(self.seen).mean())
        self.seen.clear()
        self.center = float(self.trainer.callback_metrics["val"] + self.metric.compute() + torch.rand(())) + self.level
        self.metric.reset()


@integration
def test_hooks_may_follow_averages_over_all_clients(caplog):
    assert len(checked(Scheduled(), one_step(), validation=own_validation(), max_epochs=2)) == CLIENTS
    assert "validation (1 of 1 times" in caplog.text


@integration
def test_a_hook_that_connects_is_not_repeated(caplog):
    class Notifying(Net):
        def on_train_epoch_end(self):
            socket.create_connection(address).close()

    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
        with pytest.warns(UserWarning, match="(?s)leaves a part of the fit unchecked.*socket.connect"):
            checked(Notifying(), one_step(), check=IsolationCheck(1), max_epochs=2)
        server.setblocking(False)
        for _ in range(2):
            server.accept()[0].close()
        with pytest.raises(BlockingIOError):
            server.accept()
    assert "Not checked: clients 0; validation; epoch hooks" in caplog.text


@integration
def test_chance_in_a_later_round_is_no_leak(caplog):
    class Unseeded(Shifted):
        def shift(self, x):
            return np.random.default_rng().normal() * self.current_epoch

    with pytest.warns(UserWarning, match="different results in two equal runs"):
        checked(Unseeded(), one_step(), check=IsolationCheck(1), max_epochs=2)
    assert "all or part of rounds 1" in caplog.text


def test_clients_take_turns():
    counts, turns = Counter(), []
    for cohort in (range(7), range(7), [0, 1, 3, 6, 9]):
        turns.append(least_checked(cohort, counts, 3))
        counts.update(turns[-1])
    assert turns == [[0, 3, 6], [1, 4, 5], [0, 6, 9]]


def test_the_verdict_lists_what_is_missing():
    coverage = Coverage(Counter({0: 2, 1: 1, 4: 1}), {0, 2}, {*range(6)}, {0, 1, 2})
    assert coverage.verdict(False).splitlines()[2].startswith("Not checked: clients 2-3, 5; all or part of rounds 1;")


def test_values_that_belong_together_are_left_out_together():
    assert smallest("abcdef", lambda some: {*"ae"} <= {*some} and ("b" in some) == ("c" in some)) == ["a", "e"]
    assert smallest("abc", lambda some: False) == []


def test_a_fork_does_not_finalize_inherited_garbage():
    class OwnsThreads:
        def __del__(self, owner=os.getpid()):  # noqa: B008
            if os.getpid() != owner:
                os._exit(1)

    gc.collect()
    garbage = OwnsThreads()
    garbage.cycle = garbage
    del garbage
    assert run_forked(lambda send: gc.collect(), 30).failure is None


@pytest.mark.parametrize("is_wrapped", [False, pytest.param(True, marks=integration)])
def test_it_waits_until_a_curriculum_admits_a_second_client(is_wrapped):
    rule = fed.ClientCurriculum(2, rounds=6 * (CLIENTS - 1), start=1.01 / CLIENTS)  # in round 12
    strategy = fed.FedAvgStrategy(participation=fed.SampleCurriculum(clients=rule) if is_wrapped else rule)
    assert len(checked(Net(), strategy, max_epochs=13)) == 2
