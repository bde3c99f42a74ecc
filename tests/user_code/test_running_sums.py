"""Sums in buffers are averaged and a callback's counters are shared; neither happens silently."""

import warnings

import lightning.pytorch as pl
import pytest
import torch
from federations import silent_trainer
from leaking_programs import CLIENTS, Shifted, checked, loader, regression
from module_zoo import FEATURES, Net
from torch.utils.data import DataLoader, Subset

from lightning_fed import FedAvgStrategy, GossipStrategy
from lightning_fed.data import ClientLoaders


def warnings_of(module, *callbacks, clients=CLIENTS):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer = silent_trainer(FedAvgStrategy(num_clients=clients), max_epochs=1, callbacks=[*callbacks])
        trainer.fit(module, loader() if clients > 1 else DataLoader(regression(), 4))
    return [text for each in caught if "adds to the buffer" in (text := str(each.message)) or "counts over" in text]


def augmented(self, x):
    self.precision += x.T @ x


def assigned(self, x):
    self.precision = self.precision + x.T @ x


def in_place(self, x):
    self.precision.data.addmm_(x.T, x)


def decayed(self, x):
    self.precision *= 0.9
    self.precision += x.T @ x


def running_mean(self, x):
    self.precision += 0.1 * (x.T @ x - self.precision)


def step_count(self, x):
    self.precision += 1


def with_buffer(accumulate):
    class Layer(torch.nn.Module):
        add = accumulate

        def forward(self, x):
            self.add(x)
            return 0.0

    module = Shifted()
    module.shift = Layer()
    module.shift.register_buffer("precision", torch.zeros(FEATURES, FEATURES))
    return module


@pytest.mark.parametrize("accumulate", [augmented, assigned, in_place])
def test_a_summed_buffer_is_averaged_with_a_warning(accumulate):
    module, x = with_buffer(accumulate), regression().tensors[0]
    (message,) = warnings_of(module)
    assert "'shift.precision'" in message and "not their total" in message
    torch.testing.assert_close(module.shift.precision, x.T @ x / CLIENTS)


@pytest.mark.parametrize("accumulate", [decayed, running_mean, step_count])
def test_no_warning_where_the_mean_is_right(accumulate):
    assert not warnings_of(with_buffer(accumulate))


class CountsTokens(pl.Callback):
    tokens = 0

    def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
        self.tokens += batch[0].numel()


class DecaysByTokens(CountsTokens):
    def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
        super().on_train_batch_end(trainer, pl_module, outputs, batch, batch_idx)
        for group in trainer.optimizers[0].param_groups:
            group["weight_decay"] = 1 / self.tokens


class DecaysEarly(CountsTokens):
    def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
        trainer.optimizers[0].param_groups[0]["weight_decay"] = 0.1 / (1 + self.tokens)


class CountsInModule(pl.Callback):
    def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
        pl_module.tokens = getattr(pl_module, "tokens", 0) + (batch[0] > 0).sum().item()
        trainer.optimizers[0].param_groups[0]["lr"] = 0.1 / pl_module.tokens


@pytest.mark.parametrize("callback", [DecaysByTokens, DecaysEarly])
def test_a_shared_counter_that_changes_the_optimizer_is_named_once(callback):
    (message,) = warnings_of(Net(), callback())
    assert f"{callback.__name__}.tokens counts over all clients" in message and "attribute of the module" in message


def test_no_warning_if_clients_do_not_affect_each_other():
    assert not warnings_of(Net(), CountsTokens(), CountsInModule())
    assert not warnings_of(with_buffer(augmented), DecaysByTokens(), clients=1)
    assert checked(Net(), callbacks=[CountsInModule()])


class Counting(Net):
    def __init__(self):
        super().__init__()
        self.register_buffer("count", torch.tensor(0))
        self.register_buffer("total", torch.zeros(()))

    def on_train_batch_start(self, batch, batch_idx):
        self.count.copy_(self.count + 1)


class ReadsWeights(pl.Callback):
    def on_train_batch_end(self, trainer, module, *args):
        self.norm = next(module.parameters()).norm().item()


def heard(words, strategy, sizes, *callbacks):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        data = ClientLoaders([Subset(regression(), range(size)) for size in sizes], batch_size=4)
        silent_trainer(strategy(num_clients=2), max_epochs=1, callbacks=[*callbacks]).fit(Counting(), data)
    return any(words in str(each.message) for each in caught)


@pytest.mark.parametrize(("sizes", "warns"), [((8, 8), False), ((4, 8), True)])
def test_counts_that_differ_beside_averaged_buffers(sizes, warns):
    assert heard("integer buffer 'count'", FedAvgStrategy, sizes) == warns


@pytest.mark.parametrize(("strategy", "warns"), [(GossipStrategy, False), (FedAvgStrategy, True)])
def test_a_batch_hook_that_reads_the_previous_rounds_model(strategy, warns):
    assert heard("batch hook that may read weights", strategy, (8, 8), ReadsWeights()) == warns


@pytest.mark.parametrize("clients_per_step", [1, CLIENTS])
@pytest.mark.parametrize(
    ("update", "warns"),
    [
        (torch.maximum, True),
        (max, True),
        (lambda old, new: torch.min(-new, old), True),
        (lambda old, new: 0.9 * old + 0.1 * torch.maximum(old, new), False),
        (lambda old, new: new, False),
    ],
)
def test_a_running_extremum_in_a_buffer_warns(update, warns, clients_per_step, recwarn):
    module = with_buffer(lambda self, x: self.limit.copy_(update(self.limit, x.max())))
    module.shift.register_buffer("limit", torch.tensor(0.0))
    strategy = FedAvgStrategy(num_clients=CLIENTS, clients_per_step=clients_per_step)
    silent_trainer(strategy, max_epochs=1).fit(module, loader())
    assert sum("'shift.limit' holds a running" in str(each.message) for each in recwarn) == warns
