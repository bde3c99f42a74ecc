"""What a step changes is the client's own wherever the module keeps it; growing collections gather results."""

import copy
import enum
import random
from argparse import Namespace
from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from clients_apart import Apart
from federations import silent_trainer
from lightning.pytorch.callbacks import Callback, LambdaCallback, ModelCheckpoint
from module_zoo import FEATURES, Net, Replaying
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import DFedSAMStrategy, FedAvgStrategy
from lightning_fed.data import FederatedDataset
from lightning_fed.federation.clients.own_values import OwnValues

STEPS = 3  # of a client in a round


class Plain:
    def __init__(self, **attributes):
        vars(self).update(attributes)

    def count(self):
        self.n += 1
        return self.n


class Helper(Callback):
    """As BYOL's weight update in lightning-bolts, which the module calls itself."""

    n = 0


class Tally(dict):
    n = 0


class Sums(Tally):
    def __init__(self):
        super().__init__()
        self.sums = np.zeros(2)


class Slotted:
    __slots__ = ("later", "n")

    def __init__(self):
        self.n = 0


@dataclass
class Record:
    n: int = 0
    seen: list = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Frozen:
    n: int = 0


class Phase(enum.Enum):
    EVEN, ODD = 0, 1


def count(owner):
    owner.n += 1
    return owner.n


def count_at(container, key):
    container[key] += 1
    return container[key]


def assign(module, value):
    module.kept = value
    return value


def lazy_average(averages, loss):
    averages["loss"] = 0.5 * averages.get("loss", 0.0) + loss
    return averages["loss"]


def window(losses, loss):
    losses.append(loss)
    del losses[:-4]
    return sum(losses)


def follow(module):
    for slow, fast in zip(module.kept.model.parameters(), module.net.parameters()):
        slow.data.lerp_(fast.data, 0.5)
    return float(slow.detach().sum())


def late_slot(module):
    module.kept.later = getattr(module.kept, "later", 0) + 1
    return module.kept.later


def aliases(value):
    return Plain(one=value, other=value)


def count_through_alias(module):
    module.kept.one += 1
    return float(module.kept.other)


def new_buffer(module, loss):
    module.register_buffer("mean", getattr(module, "mean", torch.zeros(())) * 0.5 + loss, persistent=False)
    return float(module.mean)


# What the module keeps, and how a step changes it and gets a number from it.
KINDS = {
    "object": (lambda m: Plain(n=0), lambda m, loss: count(m.kept)),
    "nested": (lambda m: {"a": [(Plain(b=Plain(n=0)), len)]}, lambda m, loss: count(m.kept["a"][0][0].b)),
    "callback": (lambda m: Helper(), lambda m, loss: count(m.kept)),
    "slots": (lambda m: Slotted(), lambda m, loss: count(m.kept) + late_slot(m)),
    "dataclass": (lambda m: [Record()], lambda m, loss: count(m.kept[0])),
    "replaced dataclass": (lambda m: Frozen(), lambda m, loss: assign(m, replace(m.kept, n=m.kept.n + 1)).n),
    "namespace": (lambda m: Namespace(inner=SimpleNamespace(n=0)), lambda m, loss: count(m.kept.inner)),
    "hparams": (lambda m: m.hparams.update(n=0), lambda m, loss: count(m.hparams)),
    "bound method": (lambda m: Plain(n=0).count, lambda m, loss: m.kept()),
    "dictionary": (lambda m: {"n": 0, "function": len}, lambda m, loss: count_at(m.kept, "n")),
    "empty dictionary": (lambda m: {}, lambda m, loss: lazy_average(m.kept, loss)),
    "counter": (lambda m: Counter(), lambda m, loss: count_at(m.kept, (np.int64(1), "a"))),
    "list": (lambda m: [0, 0], lambda m, loss: count_at(m.kept, 1)),
    "dictionary with a number": (lambda m: Tally(a=0), lambda m, loss: count(m.kept) + count_at(m.kept, "a")),
    "dictionary with an array": (lambda m: Sums(), lambda m, loss: count_at(m.kept.sums, 1)),
    "window": (lambda m: [], lambda m, loss: window(m.kept, loss)),
    "windows": (lambda m: defaultdict(list), lambda m, loss: window(m.kept["loss"], loss)),
    "set": (lambda m: {1, 2, 3, 4, 5, 6, 7}, lambda m, loss: m.kept.remove(n := min(m.kept)) or n),
    "created": (lambda m: None, lambda m, loss: count(m.kept or assign(m, Plain(n=0, module=m)))),
    "created slots": (lambda m: None, lambda m, loss: count(m.kept or assign(m, Slotted()))),
    "enumeration": (lambda m: Phase.EVEN, lambda m, loss: assign(m, Phase(1 - m.kept.value)).value),
    "random state": (lambda m: {"own": np.random.RandomState(0)}, lambda m, loss: m.kept["own"].randn()),
    "generator": (lambda m: [[random.Random(0)]], lambda m, loss: m.kept[0][0].random()),
    "array": (lambda m: {"a": [np.zeros(2)], "f": len}, lambda m, loss: count_at(m.kept["a"][0], 1)),
    "large tensor": (lambda m: (torch.zeros(10_000),), lambda m, loss: float(count_at(m.kept[0].data, 77))),
    "large array": (lambda m: np.zeros(2**18), lambda m, loss: count_at(m.kept, 77)),
    "large dictionary": (lambda m: dict.fromkeys(range(5000), 0), lambda m, loss: count_at(m.kept, 77)),
    "aliased tensor": (lambda m: aliases(torch.zeros(())), lambda m, loss: count_through_alias(m)),
    "aliased dictionary": (lambda m: aliases({0: 0}), lambda m, loss: count_at(m.kept.one, 0) + m.kept.other[0]),
    "hidden model": (lambda m: Plain(model=copy.deepcopy(m.net)), lambda m, loss: follow(m)),
    "new buffer": (lambda m: None, new_buffer),
}


class Keeps(Net):
    """Records the number that each step gets."""

    def __init__(self, kind, record=lambda number: None, start=0):
        super().__init__()
        make, self.change = KINDS[kind]
        self.kept, self.record, self.start = make(self), record, start

    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        if self.global_step < self.start:
            return loss
        self.record(number := self.change(self, loss.item()))
        return loss * (1 + number / 10)


def fit(make, strategy, epochs=2, sizes=(STEPS, STEPS), ckpt_path=None, validates=False, **settings):
    """All clients have the same minibatches."""
    torch.manual_seed(0)
    x = torch.randn(2 * max(sizes), FEATURES) / 2
    samples = TensorDataset(x, x.sum(dim=1, keepdim=True))
    data = samples if strategy == "auto" else FederatedDataset(samples, [range(2 * size) for size in sizes])
    trainer = silent_trainer(strategy, max_epochs=epochs, **settings)
    validation = DataLoader(samples, 6) if validates else None
    trainer.fit(module := make(), DataLoader(data, 2), validation, ckpt_path=ckpt_path)
    return module


def numbers_of(kind, strategy, start=0, **settings):
    numbers = []
    module = fit(lambda: Keeps(kind, numbers.append, start), strategy, **settings)
    return numbers, module


@pytest.mark.parametrize("kind", KINDS)
def test_each_client_sees_what_it_would_see_alone_also_after_resuming(kind, tmp_path):
    alone, _ = numbers_of(kind, "auto")
    first, module = numbers_of(kind, Apart(num_clients=2), epochs=1)
    module.trainer.save_checkpoint(tmp_path / "first.ckpt")
    second, _ = numbers_of(kind, Apart(num_clients=2), ckpt_path=tmp_path / "first.ckpt")
    assert (first + second)[::2] == (first + second)[1::2] == pytest.approx(alone, rel=1e-5)


@pytest.mark.parametrize(
    "kind",
    ["nested", "dictionary", "window", "random state", "array", "large tensor", "large array", "large dictionary"],
)
def test_a_first_change_in_the_middle_of_a_late_round_is_detected(kind):
    settings = {"start": 3 * STEPS + 1, "epochs": 4}
    numbers, _ = numbers_of(kind, Apart(num_clients=2), **settings)
    assert numbers[::2] == numbers[1::2] == pytest.approx(numbers_of(kind, "auto", **settings)[0], rel=1e-5)


@pytest.mark.parametrize("kind", ["slots", "namespace", "bound method", "dictionary with a number"])
def test_the_second_pass_of_sam_sees_the_same_numbers(kind):
    numbers, _ = numbers_of(kind, DFedSAMStrategy(num_clients=2))
    assert numbers == [number for number in numbers_of(kind, "auto")[0] for _ in range(4)]


@pytest.mark.parametrize(
    ("kind", "start", "setting"), [("slots", 0, 2), ("nested", 0, 2), ("generator", 3, 2), ("hidden model", 0, "auto")]
)
def test_vectorized_clients_do_not_share_nested_state(kind, start, setting):
    together, alone = (
        fit(lambda: Keeps(kind, start=start), FedAvgStrategy(num_clients=3, clients_per_step=number), sizes=(2, 3, 3))
        for number in (setting, 1)
    )
    torch.testing.assert_close(together.state_dict(), alone.state_dict())


@pytest.mark.parametrize("kind", ["list", "random state"])
def test_vectorized_clients_cannot_read_lists_or_generators_of_their_own(kind):
    with pytest.warns(UserWarning, match="trains clients one by one"):
        together, alone = (fit(lambda: Keeps(kind), FedAvgStrategy(num_clients=2, clients_per_step=n)) for n in (2, 1))
    torch.testing.assert_close(together.state_dict(), alone.state_dict())


class Counts(Net):
    """The same counter in many places."""

    def __init__(self):
        super().__init__()
        self.n, self.object, self.slotted, self.replaced = 0, Plain(n=0), Slotted(), Frozen()
        self.table, self.empty, self.row = {"n": 0}, {}, [0]
        self.shown = []

    def training_step(self, batch, batch_idx):
        for owner in (self, self.object, self.slotted):
            count(owner)
        count_at(self.table, "n"), count_at(self.row, 0)
        self.empty["n"], self.empty["size"] = self.empty.get("n", 0) + 1, len(batch[0])
        self.replaced = Frozen(self.replaced.n + 1)
        return super().training_step(batch, batch_idx)

    def counters(self):
        return {self.n, self.object.n, self.slotted.n, self.replaced.n, self.table["n"], self.empty["n"], self.row[0]}

    def on_train_epoch_end(self):
        self.shown.append(self.counters())


def test_nested_numbers_are_means_between_rounds_and_totals_after_the_fit():
    module = fit(Counts, FedAvgStrategy(num_clients=2), sizes=(2, 3))
    assert module.shown == [{2.5}, {5}]
    assert module.counters() == {10} and module.empty["size"] == 2


def test_positions_in_a_replay_buffer_stay_integers():
    class Replays(Net):
        def __init__(self):
            super().__init__()
            self.replay = Plain(ring=torch.zeros(4), n=0)

        def training_step(self, batch, batch_idx):
            self.replay.ring[self.replay.n] = self.replay.count()
            return super().training_step(batch, batch_idx)

    replay = fit(Replays, FedAvgStrategy(num_clients=2), epochs=1, sizes=(2, 3)).replay
    assert replay.ring[replay.n] == 2


class Resets(Net):
    """Steps count in a dictionary and in a plain object, and a hook resets or replaces them."""

    def __init__(self, hook, reset, record):
        super().__init__()
        self.table, self.object, self.record = {"n": 0, "all": 0}, Plain(n=0), record
        setattr(self, hook, lambda: reset(self))

    def training_step(self, batch, batch_idx):
        self.record((count_at(self.table, "n"), count_at(self.table, "all"), count(self.object)))
        return super().training_step(batch, batch_idx)

    def validation_step(self, batch, batch_idx):
        pass


RESETS = {
    "in place": lambda module: (module.table.update(n=0), setattr(module.object, "n", 0)),
    "replaced": lambda module: vars(module).update(table={"n": 0, "all": 0}, object=Plain(n=0)),
}


@pytest.mark.parametrize("saves_last", [False, True])
@pytest.mark.parametrize("reset", RESETS)
@pytest.mark.parametrize("hook", ["on_train_epoch_start", "on_train_epoch_end"])
def test_what_an_epoch_hook_writes_reaches_all_clients_also_after_resuming(hook, reset, saves_last, tmp_path):
    def counted(**settings):
        numbers = []
        strategy, settings = FedAvgStrategy(num_clients=2), settings | {"validates": True, "num_sanity_val_steps": 0}
        fit(lambda: Resets(hook, RESETS[reset], numbers.append), strategy, sizes=(1, 2), **settings)
        return numbers

    saving = ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1, save_on_train_epoch_end=saves_last)
    whole = counted(callbacks=[saving], enable_checkpointing=True)
    assert whole[3:] == ([(1, 2, 1), (1, 3, 1), (2, 4, 2)] if reset == "in place" else whole[:3])
    assert counted(ckpt_path=tmp_path / "epoch=0.ckpt") == whole[3:]


class Gathers(Net):
    def __init__(self):
        super().__init__()
        self.outputs, self.by_name, self.record, self.ids, self.joined = [], defaultdict(list), Record(), set(), []
        self.archive = []

    def training_step(self, batch, batch_idx):
        client = self.trainer.strategy.bank.bound
        for results in (self.outputs, self.by_name["loss"], self.record.seen):
            results.append((batch_idx, client))
        self.ids.add((batch_idx, client))
        self.joined = [*self.joined, (batch_idx, client)]
        return super().training_step(batch, batch_idx)

    def on_train_epoch_end(self):
        self.archive.append([self.outputs, [*self.by_name["loss"]], [*self.record.seen], sorted(self.ids), self.joined])
        self.outputs, self.joined = [], []
        for results in (self.by_name, self.record.seen, self.ids):
            results.clear()


def test_collections_that_only_grow_gather_the_results_of_all_clients():
    expected = [(step, client) for step in range(STEPS) for client in range(2)]
    assert fit(Gathers, FedAvgStrategy(num_clients=2)).archive == [[expected] * 5] * 2


def test_a_callback_may_consume_results_and_set_values_at_each_trainer_step():
    class Scheduled(Net):
        def __init__(self):
            super().__init__()
            self.outputs, self.schedule, self.table = [], Plain(n=0), {"n": 0, "steps": 0}

        def training_step(self, batch, batch_idx):
            self.outputs.append((self.schedule.n, self.table["n"], count_at(self.table, "steps")))
            return super().training_step(batch, batch_idx)

    def consume(trainer, module, *_):
        seen.append([*module.outputs])
        module.outputs.clear()
        module.table["n"] = count(module.schedule)

    seen, strategy = [], FedAvgStrategy(num_clients=2, local_steps=2, rounds_per_epoch=2)
    fit(Scheduled, strategy, callbacks=[LambdaCallback(on_train_batch_end=consume)])
    assert seen == [[(step, step, step + 1)] * 2 for step in range(8)]


def test_a_saved_name_may_be_any_path_to_the_object():
    """Earlier releases did not look into bound methods, and named the pool by its list."""
    module = Replaying()
    own = OwnValues(module, module.parameters(), width=1)
    own.load_state_of(0, {"pools.0.position": 7}, {}, torch.device("cpu"))
    own.bind(0)
    assert module.pools[0].position == 7


def test_a_value_that_checkpoints_cannot_hold_is_named(tmp_path):
    class KeepsFunction(Net):
        kept = None

        def training_step(self, batch, batch_idx):
            self.kept = self.kept or Plain(n=0, function=len)
            assert count(self.kept) == self.global_step + 1
            return super().training_step(batch, batch_idx)

    module = fit(KeepsFunction, FedAvgStrategy(num_clients=2))
    with pytest.warns(UserWarning, match="'kept' is per-client state, but checkpoints cannot hold it"):
        module.trainer.save_checkpoint(tmp_path / "last.ckpt")


def test_a_hidden_model_that_is_too_large_to_copy_may_be_cast_but_not_trained():
    class Hides(Net):
        def __init__(self, change):
            super().__init__()
            self.hidden, self.change = [nn.Linear(100, 100)], change

        def training_step(self, batch, batch_idx):
            self.change(self.hidden[0])
            return super().training_step(batch, batch_idx)

    assert fit(lambda: Hides(nn.Module.double), FedAvgStrategy(num_clients=2)).hidden[0].bias.dtype == torch.float64
    with pytest.raises(ValueError, match=r"'hidden\.0\.bias'.*buffer"):
        fit(lambda: Hides(lambda layer: layer.bias.data.add_(1)), FedAvgStrategy(num_clients=2))


def test_a_callback_of_the_trainer_is_common_to_all_clients():
    numbers = []
    module = Keeps("callback", numbers.append)
    fit(lambda: module, FedAvgStrategy(num_clients=2), epochs=1, callbacks=[module.kept])
    assert numbers == [*range(1, 2 * STEPS + 1)]


def test_a_masked_array_is_not_saved_without_its_mask(tmp_path):
    class Masks(Net):
        def training_step(self, batch, batch_idx):
            self.kept = np.ma.masked_less(batch[0].numpy(), 0)
            return super().training_step(batch, batch_idx)

    module = fit(Masks, FedAvgStrategy(num_clients=2))
    with pytest.warns(UserWarning, match=r"'kept' is per-client state, but checkpoints cannot hold it \(a MaskedArray"):
        module.trainer.save_checkpoint(tmp_path / "a.ckpt")
