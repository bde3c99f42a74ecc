"""A Trainer call leaves the objects that the engine patches as it found them, however it ends."""

import copy
import pickle
import signal
import warnings
import weakref

import lightning.pytorch as pl
import pytest
import torch
from federations import FastClassifier, clients, loaders, silent_trainer
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint, ThroughputMonitor, WeightAveraging
from torchmetrics import Metric

from lightning_fed import DFedSAMStrategy, FedAvgStrategy
from lightning_fed._lightning.patches import ACTIVE, Patch, Patches

pytestmark = pytest.mark.filterwarnings("ignore:.*(flops_per_batch|lr_scheduler|learning rate scheduler|in eval mode)")


class Hooked(FastClassifier):
    """Overrides the hooks that the engine replaces, and has some as instance attributes."""

    def __init__(self, manual=False):
        super().__init__(norm=False)
        self.automatic_optimization = not manual
        self.frozen = torch.nn.Linear(40, 40).requires_grad_(False)  # large enough for `Tensor.data` to be patched
        self.log = self.on_train_batch_start = self.on_train_batch_end = lambda *args, **kwargs: None

    def on_before_batch_transfer(self, batch, dataloader_idx):
        return batch

    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        if not self.automatic_optimization:
            self.manual_backward(loss)
            self.optimizers().step()
        return loss

    def configure_optimizers(self):
        return self.stepping


class TellsContext(FedAvgStrategy):
    def context(self, clients, slots):
        return {"client": torch.tensor(clients)}


def surface(owner):
    """An object's class, the names of its attributes, and those that are settings or functions."""
    kept = {name: value for name, value in vars(owner).items() if callable(value) or name == "save_on_exception"}
    return type(owner), {*vars(owner)}, kept


class Run:
    """A Trainer that has callbacks of all patched kinds, and optionally one that raises in a hook."""

    def __init__(self, strategy, folder, hook=None, error=None, manual=False):
        def fail(*_, **__):
            raise error

        self.module = Hooked(manual)
        optimizer = torch.optim.SGD(self.module.net.parameters(), lr=0.1)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)
        self.module.stepping = [optimizer], [scheduler]
        self.steppers = optimizer, scheduler
        self.callbacks = [
            LambdaCallback(on_train_batch_start=lambda trainer, module, batch, index: len(batch)),
            WeightAveraging(),
            ThroughputMonitor(lambda batch: 4),
            *([LambdaCallback(**{hook: fail})] if hook else []),
            ModelCheckpoint(folder),
        ]
        self.trainer = silent_trainer(strategy, max_epochs=1, callbacks=[*self.callbacks], enable_checkpointing=True)

    def surfaces(self):
        trainer, fit_loop = self.trainer, self.trainer.fit_loop
        loops = fit_loop, fit_loop.epoch_loop.val_loop, trainer.validate_loop
        connectors = [value for name, value in vars(trainer).items() if name.endswith("_connector")]
        owners = [trainer, fit_loop.epoch_loop, *loops, *connectors, self.module, *self.callbacks, *self.steppers]
        return [*map(surface, [*owners, *(loop._data_source for loop in loops), torch.Tensor, Metric])]


def changes(run, call):
    """The classes and attributes that a call has changed, as ``Class.name``."""
    found = set()
    before, filters = run.surfaces(), [*warnings.filters]
    call(run)
    for (kind, names, values), (new_kind, new_names, new_values) in zip(before, run.surfaces()):
        changed = names ^ new_names | {name for name in values if new_values.get(name) is not values[name]}
        found |= {f"{kind.__name__}.{name}" for name in changed | ({"__class__"} if kind is not new_kind else set())}
    return found | ({"warnings.filters"} if warnings.filters != filters else set())


def fit(run):
    run.trainer.fit(run.module, *loaders(clients(2)))


def validate(run):
    run.trainer.validate(run.module, loaders(clients(2))[1], verbose=False)


@pytest.fixture(autouse=True)
def sigint_handler():
    """Lightning ignores SIGINT after a KeyboardInterrupt."""
    handler = signal.getsignal(signal.SIGINT)
    yield
    signal.signal(signal.SIGINT, handler)


@pytest.mark.parametrize(
    ("call", "hook", "error", "manual"),
    [
        (fit, None, None, False),
        (fit, None, None, True),
        (validate, None, None, False),
        (validate, "on_validation_batch_start", ZeroDivisionError, False),
        (fit, "setup", ZeroDivisionError, False),
        (fit, "on_fit_start", ZeroDivisionError, False),
        (fit, "on_after_backward", ZeroDivisionError, True),
        (fit, "on_train_batch_end", ZeroDivisionError, False),
        (fit, "teardown", ZeroDivisionError, False),
        (fit, "setup", KeyboardInterrupt, False),
        (fit, "on_after_backward", KeyboardInterrupt, False),
    ],
)
def test_a_call_changes_only_what_plain_lightning_changes(call, hook, error, manual, tmp_path):
    def attempt(run):
        if error is None:
            return call(run)
        with pytest.raises(SystemExit if error is KeyboardInterrupt else error):
            call(run)

    plain = changes(Run("auto", tmp_path / "plain", hook, error, manual), attempt)
    active = {*ACTIVE}
    strategies = DFedSAMStrategy(num_clients=2), TellsContext(num_clients=2, schedule_by="client_steps")
    for number, strategy in enumerate(strategies):
        run = Run(strategy, tmp_path / str(number), hook, error, manual)
        assert changes(run, attempt) <= plain - {"warnings.filters"}
        assert run.trainer.callbacks == run.callbacks and {*ACTIVE} == active


def test_an_error_in_the_strategys_own_setup_leaves_no_patch(tmp_path):
    def attempt(run):
        run.trainer.callbacks.append(pl.callbacks.GradientAccumulationScheduler({1: 2}))
        with pytest.raises(ValueError, match="changes gradient accumulation"):
            fit(run)

    plain = changes(Run("auto", tmp_path / "plain"), fit)
    assert changes(Run(FedAvgStrategy(num_clients=2), tmp_path), attempt) <= plain - {"warnings.filters"}


def test_a_lambda_callback_still_runs_after_a_validation():
    calls, module, (train, validation) = [], FastClassifier(norm=False), loaders(clients(2))
    callback = LambdaCallback(on_train_batch_end=lambda *_: calls.append(1))
    trainer = silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=1, callbacks=[callback])
    trainer.validate(module, validation, verbose=False)
    trainer.fit(module, train)
    assert len(calls) == trainer.global_step == 3


class Thing:
    inherited = "class"

    def __init__(self):
        self.own = "instance"


@pytest.mark.parametrize("name", ["own", "inherited", "new"])
def test_patches_of_one_attribute_may_end_in_any_order(name):
    thing, first, second = Thing(), Patches(), Patches()
    first.set(thing, name, 1)
    second.set(thing, name, 2)
    first.close()
    assert getattr(thing, name) == 2
    second.close()
    assert vars(thing) == {"own": "instance"}


def test_copies_and_pickles_have_the_originals():
    thing = Thing()
    with Patches() as patches:
        patches.hide_from_copies(thing)
        with Patch(thing, "own", lambda: 1), Patch(thing, "new", lambda: 2):
            copies = copy.deepcopy(thing), pickle.loads(pickle.dumps(thing))
    assert [*map(vars, copies)] == [{"own": "instance"}] * 2


def test_a_warning_filter_that_other_code_adds_remains():
    before = [*warnings.filters]
    with Patches() as patches:
        patches.ignore_warning("ours")
        warnings.filterwarnings("error", "ou?rs too")
        with warnings.catch_warnings(record=True) as caught:
            warnings.warn("ours", stacklevel=1)
    assert not caught and warnings.filters[0][0] == "error" and warnings.filters[1:] == before


def test_the_subclass_of_an_ended_override_keeps_nothing_alive():
    owner, held = type("Owner", (), {})(), torch.zeros(1)
    with Patches() as patches:
        patches.override(owner, value=held)
        cached, reference = type(owner), weakref.ref(held)
    del held
    assert reference() is None and cached is not type(owner)
