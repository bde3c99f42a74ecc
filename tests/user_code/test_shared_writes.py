"""A step that changes state which clients cannot own gets a warning that names the value."""

import array
import itertools
import queue
import random
import threading
import warnings
from contextlib import ContextDecorator
from fractions import Fraction
from functools import partial
from types import MappingProxyType, SimpleNamespace
from weakref import WeakKeyDictionary

import numpy as np
import pandas as pd
import pytest
import torch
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
from lightning.fabric.utilities.data import AttributeDict
from torch.utils.data import DataLoader, Dataset, Sampler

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
        (closure, "the closure variable Closure.shift.previous"),
        (ClassAttribute, "the class attribute ClassAttribute.calls"),
        (lambda: Iterates(itertools.cycle([1, 2])), "the module's attribute Iterates.values"),
        (lambda: Iterates(itertools.count()), "the module's attribute Iterates.values"),
        (lambda: Iterates(random.random() for step in range(100)), "the module's attribute Iterates.values"),
        (lambda: Iterates(batch for batch in DataLoader(regression())), "the module's attribute Iterates.values"),
        (lambda: Iterates(itertools.cycle(DataLoader(regression()))), "the module's attribute Iterates.values"),
    ],
)
def test_the_value_and_the_fix_are_named_once(make, value):
    (message,) = warnings_of(make())
    assert f"change {value}, which" in message and "Keep it in an attribute of the module" in message


class Holds(Shifted):
    def __init__(self, value, change):
        super().__init__()
        self.net.value, self.change = value, change

    def shift(self, x):
        self.change(self.net, x)
        return 0.0


class CountsGlobally(torch.nn.Module):
    def forward(self):
        CACHE["scale"] += 1


class Config:
    """Stands for OmegaConf's, whose nodes are objects with several attributes."""

    __module__ = "omegaconf.dictconfig"

    def __init__(self):
        self.weight, self.nodes = 1.0, [SimpleNamespace(values=[*range(50)]) for _ in range(50)]

    def __str__(self):
        return f"weight: {self.weight}"


def bert():
    from transformers import BertConfig, BertModel

    return BertModel(BertConfig(vocab_size=4, hidden_size=12, num_hidden_layers=1, intermediate_size=4))


@pytest.mark.parametrize("make", [Config, bert])
def test_a_library_does_not_use_up_the_search_before_a_deep_layer(make):
    module = Holds([make()], lambda net, x: net.deep[0][0][0]())
    module.net.deep = [[[CountsGlobally()]]]
    (message,) = warnings_of(module)
    assert "the global CACHE['scale']" in message


def test_nor_does_it_hide_that_layer_from_a_vectorized_trial():
    def calls(clients_per_step):
        module = Holds(Config(), lambda net, x: net.deep[0][0][0]())
        module.net.deep, before = [[[CountsGlobally()]]], CACHE["scale"]
        warnings_of(module, FedAvgStrategy(num_clients=CLIENTS, clients_per_step=clients_per_step))
        return CACHE["scale"] - before

    assert calls(CLIENTS) == calls(1) > 0


def test_a_config_is_named_as_a_whole():
    (message,) = warnings_of(Holds(Config(), lambda net, x: setattr(net.value, "weight", net.value.weight / 2)))
    assert "change the attribute Holds.net.value, which" in message and "or an OmegaConf config" in message


def decay():
    return torch.optim.lr_scheduler.ExponentialLR(torch.optim.SGD([torch.zeros(1)], 1.0), 0.9)


def normal():
    return torch.distributions.Normal(torch.zeros(()), 1.0)


def move_mean(net, x):
    net.value.loc = net.value.loc + x.mean()


def add_mean(numbers, x):
    numbers[0] += float(x.mean())


def array_of_lists():
    lists = np.empty(1, object)
    lists[0] = [0.0]
    return lists


class Replay(Dataset):
    position = 0


class Total:
    def __init__(self):
        self.total = 0.0

    def __call__(self, x):
        self.total += x


class Ring(list):
    position = 0


class Curriculum(Sampler):
    position = 0


class Scope(ContextDecorator):
    position = 0


class Locked:
    def __init__(self):
        self.lock, self.position = threading.Lock(), 0


def count(net, x):
    net.value.position += 1


def step_optimizer(net, x):
    (tensor,) = net.value.param_groups[0]["params"]
    tensor.grad = x.mean().expand(1).clone()
    net.value.step()


@pytest.mark.parametrize(
    ("make", "change", "name"),
    [
        (lambda: partial(torch.Tensor.add_, torch.zeros(1)), lambda net, x: net.value(1), "value.args[0]"),
        (lambda: random.Random(0).random, lambda net, x: net.value(), "value.__self__"),
        (lambda: np.random.default_rng(0).normal, lambda net, x: net.value(), "value.__self__"),
        (lambda: itertools.count().__next__, lambda net, x: net.value(), "value.__self__"),
        (lambda: partial(add_mean, [0.0]), lambda net, x: net.value(x), "value.args[0][0]"),
        (lambda: partial(max, default=0), lambda net, x: net.value.keywords.update(default=x), "keywords['default']"),
        (lambda: partial(Total()), lambda net, x: net.value(1.0), "value.func.total"),
        (lambda: partial(Total.__call__, Total()), lambda net, x: net.value(1.0), "value.args[0].total"),
        (lambda: partial(Total().__call__), lambda net, x: net.value(1.0), "value.__self__.total"),
        (Ring, count, "value.position"),
        (Curriculum, count, "value.position"),
        (Scope, count, "value.position"),
        (array_of_lists, lambda net, x: add_mean(net.value[0], x), "value[0][0]"),
        (lambda: WeakKeyDictionary({Holds: [0.0]}), lambda net, x: add_mean(net.value[Holds], x), "value[0][0]"),
        (lambda: torch.optim.SGD([torch.zeros(1, requires_grad=True)]), step_optimizer, "value.param_groups"),
        (lambda: torch.optim.Adam([torch.nn.Parameter(torch.zeros(1))]), step_optimizer, "value.state[...]['step']"),
        (bytearray, lambda net, x: net.value.append(1), "value"),
        (lambda: array.array("d"), lambda net, x: net.value.append(x.mean()), "value"),
        (lambda: Fraction(1), lambda net, x: setattr(net, "value", net.value / 2), "value"),
        (frozenset, lambda net, x: setattr(net, "value", net.value | {len(net.value)}), "value"),
        (lambda: slice(1), lambda net, x: setattr(net, "value", slice(net.value.stop + 1)), "value"),
        (Replay, count, "value.position"),
        (Locked, count, "value.position"),
        (queue.Queue, lambda net, x: net.value.put(x), "value.unfinished_tasks"),
        (decay, lambda net, x: net.value.step(), "value.last_epoch"),
        (normal, move_mean, "value.loc"),
        (normal, lambda net, x: setattr(net.value, "loc", net.value.loc.detach() + net(x).mean()), "value.loc"),
    ],
)
def test_the_object_of_a_library_is_shared(make, change, name):
    (message,) = warnings_of(Holds(make(), change))
    assert "the attribute Holds.net." in message and f"{name}, " in message
    assert not warnings_of(Holds(make(), lambda net, x: None))


@pytest.mark.parametrize("bind", [partial, lambda total: partial(Total.__call__, total)], ids=["function", "argument"])
def test_a_recorder_in_a_partial_keeps_its_total_over_all_clients(bind):
    calls = []
    warnings_of(Holds(bind(recorder := Total()), lambda net, x: (net.value(1.0), calls.append(1))))
    assert recorder.total == len(calls) > CLIENTS


def test_a_hook_that_is_bound_to_an_object_may_store_an_activation_there():
    class Features:
        def store(self, name, layer, inputs, output):
            self.output = output

    module = Holds(None, lambda net, x: None)
    module.net[0].register_forward_hook(partial(Features().store, "first"))
    assert not warnings_of(module)


@pytest.mark.parametrize("function", [random.random, np.random.rand, partial(HISTORY.append, 0.0)])
def test_a_bound_method_of_a_global_generator_or_a_history_gets_no_warning(function):
    assert not warnings_of(Holds(function, lambda net, x: net.value()))


@pytest.mark.parametrize("owner", [lambda net: net[0].weight, type], ids=["parameter", "class"])
def test_a_shared_flag_that_guards_an_initialization_gets_a_warning(owner):
    def initialize(net, x):
        if not getattr(owner(net), "is_scaled", False):
            net[0].weight.data /= x.std()
            owner(net).is_scaled = True

    module = Holds(None, initialize)
    module.net.__class__ = type("Layers", (type(module.net),), {"is_scaled": False, "__module__": __name__})
    (message,) = warnings_of(module)
    assert "is_scaled, which" in message and "for the first client only" in message


@pytest.mark.parametrize("initial", [range(1, 3), pd.Series([1.0, 2.0]), MappingProxyType({0: 1.0, 1: 2.0})], ids=type)
@pytest.mark.parametrize("convert", [list, np.array, torch.tensor])
@pytest.mark.parametrize("decays", [False, True])
def test_an_update_that_starts_from_the_object_of_a_library_gets_a_warning(initial, convert, decays, recwarn):
    def change(net, x):
        if decays or net.value is initial:
            net.value = convert([0.5 * float(net.value[index]) for index in range(2)])

    silent_trainer(FedAvgStrategy(num_clients=CLIENTS), max_epochs=2).fit(Holds(initial, change), loader())
    messages = [str(each.message) for each in recwarn if "'net.value'" in str(each.message)]
    assert [f"began as a {type(initial).__name__}" in message for message in messages] == [True] * decays


def test_snapshots_of_this_packages_layers_get_a_warning():
    layers = type("Layers", (torch.nn.Linear,), {"__module__": "lightning_fed.modules.layers"})
    with pytest.warns(match="put new layers or parameters into 'net.value'"):
        module = Holds([], lambda net, x: net.value.append(layers(1, 1)))
        silent_trainer(FedAvgStrategy(num_clients=CLIENTS), max_epochs=1).fit(module, loader())


def test_so_is_a_subclass_of_float():
    class Scalar(float):
        """Like the numbers of a YAML parser that keeps their formatting."""

    class Decays(Shifted):
        def shift(self, x):
            self.factor = Scalar(self.factor / 2)
            return self.factor

    module = Decays()
    module.factor = Scalar(1)
    (message,) = warnings_of(module)
    assert "the attribute Decays.factor, " in message


@pytest.mark.parametrize("start", [5, 12])
def test_a_shared_value_that_changes_only_after_a_warm_up_gets_a_warning(start):
    class Late(Shifted):
        total = 0.0

        def shift(self, x):
            Late.total += float(x.mean()) * (self.global_step >= start)
            return Late.total

    with pytest.warns(match="the class attribute Late.total"):
        silent_trainer(FedAvgStrategy(num_clients=CLIENTS), max_steps=20, max_epochs=-1).fit(Late(), loader())


@pytest.mark.parametrize("is_from_data", [False, True])
def test_a_frozen_parameter_that_a_step_computes_gets_a_warning(is_from_data):
    class Centers(Shifted):
        def shift(self, x):
            if not hasattr(self, "center"):
                self.center = torch.nn.Parameter(x.mean() * is_from_data, requires_grad=False)
            return self.center

    assert ["created 'center'" in message for message in warnings_of(Centers())] == [True] * is_from_data


@pytest.mark.parametrize(
    ("wrap", "unwrap"),
    [
        (lambda mean: AttributeDict(mean=mean), lambda state: state.mean),
        (lambda mean: torch.distributions.Normal(mean, 1.0), lambda state: state.loc),
        (lambda mean: lambda: mean, lambda state: state()),
    ],
    ids=["dictionary subclass", "distribution", "closure"],
)
@pytest.mark.parametrize("is_carried", [False, True])
def test_an_object_that_steps_build_from_the_previous_one_gets_a_warning(wrap, unwrap, is_carried, recwarn):
    class Carries(Shifted):
        def shift(self, x):
            earlier = unwrap(self.state) if is_carried and hasattr(self, "state") else 0.0
            self.state = wrap(0.5 * earlier + x.mean())
            return unwrap(self.state)

    silent_trainer(FedAvgStrategy(num_clients=CLIENTS), max_epochs=2).fit(Carries(), loader())
    assert sum("read 'state' and then replace it" in str(each.message) for each in recwarn) == is_carried
    assert "state" not in vars(Carries)


def test_a_vectorized_step_that_writes_into_a_distribution_runs_sequentially():
    with pytest.warns(match="trains clients one by one"):
        strategy = FedAvgStrategy(num_clients=CLIENTS, clients_per_step=2)
        silent_trainer(strategy, max_epochs=1).fit(Holds(normal(), move_mean), loader())


class Hook:
    def __init__(self, detaches):
        self.detaches = detaches

    def __call__(self, layer, inputs, output):
        self.last = output.detach() if self.detaches else output


@pytest.mark.parametrize(("detaches", "is_held", "warns"), [(True, False, 1), (True, True, 0), (False, False, 0)])
def test_a_hook_object_is_shared_unless_the_module_holds_it(detaches, is_held, warns):
    hook = Hook(detaches)
    module = Holds(hook if is_held else None, lambda net, x: None)
    module.net.register_forward_hook(hook)
    assert len(warnings_of(module)) == warns


def test_no_warning_without_shared_state():
    assert not warnings_of(Harmless())
    assert not warnings_of(Iterates(0.9**step for step in range(100)))
    assert not warnings_of(Global(), FedAvgStrategy(num_clients=1), DataLoader(regression(), 4))


def test_the_attribute_of_a_buffer_is_shared():
    (message,) = warnings_of(Holds(torch.nn.Buffer(torch.zeros(1)), lambda net, x: setattr(net.value, "latest", x)))
    assert "the attribute net.value.latest, " in message


class Early:
    def __init__(self, eps=1e-5):
        self.eps = eps


class Late:
    def __init__(self, eps=1e-6):
        self.eps = eps


def make_late():
    return create_late()


def create_late():
    return Late()


class CreatesHelper(torch.nn.Module):
    helper = None

    def unused(self):
        return Early()

    def forward(self):
        self.helper = self.helper or make_late()


def test_methods_of_one_name_do_not_share_their_default_arguments():
    assert not warnings_of(Holds([CreatesHelper()], lambda net, x: net.value[0]()))
