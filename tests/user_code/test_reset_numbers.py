"""An epoch hook that resets a count saw the mean over clients, and is told so."""

import warnings
from collections import Counter
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from federations import FastClassifier, clients, silent_trainer
from torch.utils.data import DataLoader
from torchmetrics import SumMetric

from lightning_fed import FedAvgStrategy


def warnings_of(make, count, reset, num_clients=3, epochs=3, words="epoch hook resets"):
    class Counting(FastClassifier):
        def training_step(self, batch, batch_idx):
            count(self, len(batch[0]))
            return super().training_step(batch, batch_idx)

        def on_train_epoch_end(self):
            reset(self)

    module = Counting(norm=False)
    module.counts = make()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer = silent_trainer(FedAvgStrategy(num_clients=num_clients), max_epochs=epochs)
        trainer.fit(module, DataLoader(clients(num_clients), 8))
    return [text for each in caught if words in (text := str(each.message))]


def in_entry(module, size):
    module.counts["samples"] += size


def in_attribute(module, size):
    module.counts.samples += size


def in_list(module, size):
    module.counts[1] += size


def in_module(module, size):
    module.counts += size


def dictionary():
    return {"samples": 0}


def meter():
    return SimpleNamespace(samples=0)


RESETS = {
    "attribute": (float, in_module, lambda module: setattr(module, "counts", 0.0), "counts"),
    "assigned": (dictionary, in_entry, lambda module: module.counts.update(samples=0), "counts['samples']"),
    "replaced": (dictionary, in_entry, lambda module: setattr(module, "counts", dictionary()), "counts['samples']"),
    "cleared": (Counter, in_entry, lambda module: module.counts.clear(), "counts['samples']"),
    "meter": (meter, in_attribute, lambda module: setattr(module.counts, "samples", 0), "counts.samples"),
    "new meter": (meter, in_attribute, lambda module: setattr(module, "counts", meter()), "counts.samples"),
    "list": (lambda: [0, 0], in_list, lambda module: setattr(module, "counts", [0, 0]), "counts[1]"),
    "tensor": (
        lambda: SimpleNamespace(samples=torch.zeros(())),
        in_attribute,
        lambda module: module.counts.samples.zero_(),
        "counts.samples",
    ),
}


@pytest.mark.parametrize("epochs", [1, 3])
@pytest.mark.parametrize("name", RESETS)
def test_the_number_is_named_once(name, epochs):
    *program, expression = RESETS[name]
    (message,) = warnings_of(*program, epochs=epochs)
    assert f"resets {expression}." in message and "mean over clients" in message and "SumMetric" in message


def test_no_warning_where_nothing_is_lost():
    assert not warnings_of(*RESETS["assigned"][:3], num_clients=1)
    assert not warnings_of(dictionary, in_entry, lambda module: None)
    assert not warnings_of(lambda: {"samples": 0, "scale": 1.0}, in_entry, lambda module: module.counts.update(scale=0))


def test_the_advised_metric_gathers_the_total():
    def read(module):
        totals.append(int(module.counts.compute()))
        module.counts.reset()

    totals = []
    assert not warnings_of(SumMetric, lambda module, size: module.counts.update(size), read)
    assert totals == [10 + 12 + 14] * 3


def test_a_reset_reaches_all_clients_although_the_first_has_not_changed_the_value():
    found = []

    class Carrying(FastClassifier):
        carried = None

        def on_train_epoch_start(self):
            self.carried = None

        def training_step(self, batch, batch_idx):
            found.extend([self.carried] * (batch_idx == 0))
            if self.trainer.strategy.client_id != "0":
                self.carried = batch[0].mean(dim=0)
            return super().training_step(batch, batch_idx)

    silent_trainer(FedAvgStrategy(num_clients=3), max_epochs=3).fit(Carrying(norm=False), DataLoader(clients(3), 8))
    assert found == [None] * 9


def matrix():
    return SimpleNamespace(samples=np.zeros((2, 2)))


def integers():
    return torch.nn.Buffer(torch.zeros(3, dtype=torch.long))


@pytest.mark.parametrize(
    ("make", "count", "reset", "warns"),
    [
        (matrix, in_attribute, lambda module: module.counts.samples.fill(0), True),
        (matrix, in_attribute, lambda module: setattr(module, "counts", matrix()), True),
        (lambda: torch.zeros(2), in_list, lambda module: module.counts.zero_(), True),
        (integers, in_list, lambda module: module.counts.zero_(), True),
        (lambda: torch.zeros(2), lambda own, _: own.counts.normal_(), lambda own: own.counts.zero_(), False),
        (lambda: {0: []}, lambda own, _: own.counts[0].append(torch.ones(2)), lambda own: own.counts[0].clear(), False),
        (dict, lambda own, _: own.counts.setdefault(0, []).append(np.ones(2)), lambda own: own.counts.clear(), False),
        (dict, lambda own, _: own.counts.update(x=torch.rand(2), y=np.ones(2)), lambda own: own.counts.clear(), False),
    ],
    ids=["array", "new array", "tensor", "buffer", "recurrent state", "labels", "labels in a new list", "minibatch"],
)
def test_an_array_of_counts(make, count, reset, warns):
    assert any("only the first client's" in text for text in warnings_of(make, count, reset)) == warns


def test_zeroing_an_integer_buffer_reaches_entries_in_which_the_first_client_has_not_counted():
    seen = {0: [], 1: []}

    def count(module, size):
        module.counts[int(module.trainer.strategy.client_id)] += 1
        seen[module.current_epoch].append(int(module.counts.sum()))

    warnings_of(integers, count, lambda module: module.counts.zero_(), epochs=2)
    assert seen[0] and sorted(seen[0]) == sorted(seen[1])


def add_to_sums(module, size):
    module.counts["sum"] = module.counts["sum"] + torch.rand(2)
    module.counts["constant"] = torch.ones(2)


@pytest.mark.parametrize(
    ("hook", "warns"),
    [
        (lambda module: module.counts["sum"] / 8, True),
        (lambda module: torch.stack([module.counts["sum"]]), True),
        (lambda module: module.counts["constant"] / 8, False),
        (lambda module: module.counts["sum"].zero_(), False),
        (lambda module: module.counts.update(sum=torch.zeros(module.counts["sum"].shape)), False),
        (lambda module: module.trainer.save_checkpoint("saved.ckpt"), False),
    ],
)
def test_a_hook_that_computes_with_one_clients_tensor_is_told_once(hook, warns, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    heard = warnings_of(lambda: {"sum": torch.zeros(2)}, add_to_sums, hook, words="on_train_epoch_end reads")
    assert ["counts['sum']" in text for text in heard] == [True] * warns


@pytest.mark.parametrize(
    ("reset", "num_clients", "warns"), [(torch.Tensor.zero_, 3, True), (torch.Tensor.zero_, 1, False), (len, 3, False)]
)
def test_so_is_one_that_zeroes_an_averaged_buffer(reset, num_clients, warns):
    class Statistics(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.register_buffer("total", torch.zeros(1))

    found = warnings_of(
        Statistics,
        lambda module, size: module.counts.total.add_(size),
        lambda module: reset(module.counts.total),
        num_clients,
        words="resets the buffer 'counts.total'",
    )
    assert bool(found) == warns
