"""A step that changes state which clients cannot own gets a warning that names the value."""

import itertools
import random
import warnings

import pytest
from federations import silent_trainer
from leaking_programs import (
    CLIENTS,
    ClassAttribute,
    Global,
    GlobalGenerator,
    GlobalTensor,
    Shifted,
    closure,
    loader,
    regression,
)
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy

CACHE, HISTORY = {"scale": 0.0}, []


class Iterates(Shifted):
    def __init__(self, values):
        super().__init__()
        self.values = values

    def shift(self, x):
        next(self.values)
        return 0.0


class Harmless(Shifted):
    """Fills a cache, collects results, counts in an attribute, and has a hook that reads its own weights."""

    calls = 0

    def __init__(self):
        super().__init__()
        bias = self.net[2].bias
        self.net.register_forward_hook(lambda layer, inputs, output: output + bias)

    def shift(self, x):
        CACHE["scale"] = 0.5
        HISTORY.append(float(x.mean()))
        self.calls += 1
        return 0.0


def warnings_of(module, strategy=None, data=None):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        silent_trainer(strategy or FedAvgStrategy(num_clients=CLIENTS), max_epochs=2).fit(module, data or loader())
    return [str(warning.message) for warning in caught if "clients of a process share" in str(warning.message)]


@pytest.mark.parametrize(
    ("make", "value"),
    [
        (Global, "the global RUNNING_MEAN"),
        (GlobalTensor, "the global STATISTICS['mean']"),
        (GlobalGenerator, "the global NOISE"),
        (closure, "the closure variable shift.previous"),
        (ClassAttribute, "the class attribute ClassAttribute.calls"),
        (lambda: Iterates(itertools.count()), "the module's attribute Iterates.values"),
        (lambda: Iterates(random.random() for step in range(100)), "the module's attribute Iterates.values"),
        (lambda: Iterates(batch for batch in DataLoader(regression())), "the module's attribute Iterates.values"),
        (lambda: Iterates(itertools.cycle(DataLoader(regression()))), "the module's attribute Iterates.values"),
    ],
)
def test_the_value_and_the_fix_are_named_once(make, value):
    (message,) = warnings_of(make())
    assert f"change {value}, which" in message and "Keep it in an attribute of the module" in message


def test_no_warning_without_shared_state():
    assert not warnings_of(Harmless())
    assert not warnings_of(Iterates(0.9**step for step in range(100)))
    assert not warnings_of(Global(), FedAvgStrategy(num_clients=1), DataLoader(regression(), 4))
