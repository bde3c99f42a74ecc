"""An epoch's figure that the module computes by hand either equals that of plain Lightning, or gets a warning."""

import copy
from collections import deque

import numpy as np
import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.utilities import move_data_to_device
from torch.utils.data import DataLoader
from torchmetrics import Metric

from lightning_fed import DFedSAMStrategy, FedAvgStrategy
from lightning_fed.data import ClientLoaders

DATA = torch.arange(1.0, 13)[:, None]
# The initial value, what a step adds, and how a hook reads the total.
SUMS = {
    "float": (0.0, lambda x: x.sum().item(), float),
    "integer tensor": (0, lambda x: x.long().sum(), float),
    "integer buffer": (torch.nn.Buffer(torch.tensor(0)), lambda x: x.long().sum(), float),
    "numpy integer": (0, lambda x: x.long().numpy().sum(), float),
    "array": (np.zeros(2), torch.Tensor.numpy, np.sum),
    "tensor": (torch.zeros(2), torch.clone, torch.sum),
    "window": (deque(maxlen=100), torch.Tensor.tolist, sum),
    "list": ([], torch.Tensor.tolist, sum),
}


class Sums(LightningModule):
    def __init__(self, name, in_training=True):
        super().__init__()
        self.net, self.in_training = torch.nn.Linear(1, 1), in_training
        self.total, self.term, self.read = copy.deepcopy(SUMS[name])

    def training_step(self, x):
        if self.training == self.in_training:
            self.total += self.term(x[:, 0])
        return self.net(x).mean()

    validation_step = training_step

    def report(self):
        self.result = float(self.read(self.total))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


class AfterTraining(Sums):
    on_train_epoch_end = Sums.report


class AfterValidation(Sums):
    on_validation_epoch_end = Sums.report


class Reports(Callback):
    def on_train_epoch_end(self, trainer, module):
        module.report()


class ByCallback(Sums):
    def configure_callbacks(self):
        return Reports()


def fit(module, strategy=FedAvgStrategy, **options):
    trainer = silent_trainer(strategy(**options), max_epochs=1, num_sanity_val_steps=0)
    trainer.fit(module, ClientLoaders([DATA[:4], DATA[4:]], batch_size=2), DataLoader(DATA, 2))
    return module


def has_warned(recwarn):
    return any("'total'" in str(each.message) for each in recwarn)


@pytest.mark.parametrize("kind", [AfterTraining, ByCallback])
@pytest.mark.parametrize("name", SUMS)
def test_a_sum_over_training_steps(name, kind, recwarn):
    assert (fit(kind(name)).result != 78) == has_warned(recwarn) == (name != "list")
    assert not hasattr(kind, "total")


def test_a_validation_hook_that_reports_on_training(recwarn):
    assert fit(AfterValidation("float")).result == 39 and has_warned(recwarn)


@pytest.mark.parametrize("name", ["float", "integer buffer"])
@pytest.mark.parametrize(
    "convert",
    [
        copy.deepcopy,
        LightningModule.to_torchscript,
        lambda module: module.to_torchscript(method="trace", example_inputs=DATA),
        lambda module: torch.export.export(module, (DATA,)).module(),
        lambda module: torch.compile(module.forward, backend="eager", fullgraph=True),
    ],
    ids=["copy", "script", "trace", "export", "compile"],
)
def test_a_hook_can_convert_a_module_whose_attribute_is_watched(convert, name, monkeypatch):
    for function in (torch.jit._script.script, torch.jit._trace.trace):  # which torch 2.16 does not export
        monkeypatch.setattr(torch.jit, function.__name__, function, raising=False)

    class Converts(Sums):
        def forward(self, x):
            return x * self.total

        def on_train_epoch_end(self):
            self.result = convert(self)(DATA)[0].item()

    assert fit(Converts(name)).result == (39 if name == "float" else 10)


@pytest.mark.parametrize("evaluate", ["consensus", "clients"])
@pytest.mark.parametrize("name", SUMS)
def test_a_sum_over_validation_steps(name, evaluate, recwarn):
    result = fit(AfterValidation(name, in_training=False), evaluate=evaluate).result
    assert (result != 78) == has_warned(recwarn) == (evaluate == "clients")


@pytest.mark.parametrize("steps", [lambda t: t.num_training_batches, lambda t: len(t.train_dataloader)])
def test_a_list_that_is_divided_by_the_trainers_steps(steps):
    module = AfterTraining("list")
    module.read = lambda values: sum(values) / steps(module.trainer)
    with pytest.warns(UserWarning, match="divide by the length of the list"):
        fit(module)


@pytest.mark.parametrize("options", [{"strategy": DFedSAMStrategy}, {"evaluate": "both"}])
def test_extra_passes_add_nothing_to_nested_lists(options):
    class Nests(Sums):
        def training_step(self, x):
            self.total["all"].append(0)
            self.total["by mode"][self.training].extend(x[:, 0].tolist())
            return self.net(x).mean()

        validation_step = training_step

        def on_train_epoch_end(self):
            self.result = [*map(sum, self.total["by mode"])]

    (module := Nests("list")).total = {"all": [], "by mode": [[], []]}
    assert fit(module, **options).result == [78, 78]


@pytest.mark.parametrize("evaluate", ["consensus", "clients", "personal"])
def test_a_sum_over_the_clients_own_validation_data(evaluate, recwarn):
    module, data = AfterValidation("float", in_training=False), ClientLoaders([DATA[:4], DATA[4:]], batch_size=2)
    module.read = lambda total: total / len(module.trainer.val_dataloaders.dataset)
    silent_trainer(FedAvgStrategy(evaluate=evaluate), max_epochs=1, num_sanity_val_steps=0).fit(module, data, data)
    assert module.result == 6.5 and not has_warned(recwarn)


def test_a_sum_in_a_layer_that_begins_as_a_class_attribute(recwarn):
    class Counts(torch.nn.Linear):
        samples = 0

        def forward(self, x):
            self.samples += len(x) * self.training
            return super().forward(x)

    module = AfterTraining("list")
    module.net, module.read = Counts(1, 1), lambda _: module.net.samples + Counts.samples
    assert fit(module).result == 6 and vars(Counts)["samples"] == 0
    assert any("An epoch hook uses 'samples'" in str(each.message) for each in recwarn)


@pytest.mark.parametrize("state", ["reset", "keep"])
def test_a_callback_that_reads_a_sum_gets_a_warning(state):
    class Reads(Callback):
        def on_train_epoch_end(self, trainer, module):
            self.total = module.total

    trainer = silent_trainer(FedAvgStrategy(optimizer_state=state), max_epochs=1, callbacks=[Reads()])
    with pytest.warns(UserWarning, match="An epoch hook uses 'total'"):
        trainer.fit(Sums("float"), ClientLoaders([DATA[:4], DATA[4:]], batch_size=2))


class ReturnsMean(Sums):
    def training_step(self, x):
        return {"loss": 0 * self.net(x).mean() + x.mean(), "x": x}


@pytest.mark.parametrize(("split", "choice", "warns"), [(4, None, True), (6, None, False), (4, True, False)])
def test_a_callbacks_mean_loss(split, choice, warns, recwarn):
    class Averages(Callback):
        runs_per_client = choice

        def on_train_batch_end(self, trainer, module, outputs, *_):
            losses.append(outputs["loss"].item())

        def on_train_epoch_end(self, trainer, module):
            module.result = np.mean(losses)

    losses, data = [], ClientLoaders([DATA[:split], DATA[split:]], batch_size=2)
    trainer = silent_trainer(FedAvgStrategy(), max_epochs=1, limit_val_batches=0, callbacks=[Averages()])
    trainer.fit(module := ReturnsMean("list"), data)
    assert (module.result != 6.5) == any("its losses cover" in str(each.message) for each in recwarn) == warns


def test_a_callback_may_ask_for_the_exact_type_of_its_outputs():
    class Asks(Callback):
        def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
            kinds.add(type(outputs))

    kinds, module = set(), ReturnsMean("list")
    module.configure_callbacks = Asks
    fit(module)
    assert kinds == {dict}


class Converts(Callback):
    def on_train_batch_end(self, trainer, module, outputs, *_):
        self.last = outputs["x"].type(torch.float64)


class TestsType(Callback):
    def on_train_batch_end(self, trainer, module, outputs, *_):
        self.last = outputs["x"] if type(outputs) is dict else None


class NamesModule(Callback):
    def on_train_batch_end(self, trainer, module, outputs, *_):
        self.last = type(module).__name__


@pytest.mark.parametrize(("kind", "warns"), [(Converts, True), (TestsType, True), (NamesModule, False)])
def test_one_that_mentions_a_type_still_learns_that_its_outputs_are_one_clients(kind, warns, recwarn):
    module, callback = ReturnsMean("list"), kind()
    module.configure_callbacks = lambda: callback
    fit(module)
    assert callback.last is not None
    assert any("its outputs are one client's" in str(each.message) for each in recwarn) == warns


def test_a_callback_may_move_its_outputs_to_a_device():
    class Moves(Callback):
        def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
            losses.append(move_data_to_device(outputs, "cpu")["loss"].item())

    losses, module = [], ReturnsMean("list")
    module.configure_callbacks = Moves
    fit(module)
    assert len(losses) == 4 and sum(losses[:2]) + sum(losses) == DATA.sum() / 2


def test_a_hook_may_assign_the_class_default_of_a_watched_attribute():
    class Assigns(Sums):
        total = 0.0

        def on_train_epoch_end(self):
            Assigns.total += 5

    fit(Assigns("float"))
    assert vars(Assigns)["total"] == 5


def test_a_step_may_move_the_trainers_metrics_to_a_device():
    class Moves(Sums):
        def training_step(self, x):
            self.log("sum", x.sum())
            self.total.append(move_data_to_device(self.trainer.callback_metrics, "cpu")["sum"].item())
            return self.net(x).mean()

    assert sum(fit(Moves("list")).total) == 78


def test_a_sum_over_validation_steps_in_the_hyperparameters():
    class Counts(AfterValidation):
        def validation_step(self, x):
            self.hparams.seen += len(x)

    module = Counts("float")
    module.hparams.seen = 0
    with pytest.warns(UserWarning, match="clients' models change .*seen"):
        fit(module, evaluate="clients")


@pytest.mark.parametrize("evaluate", ["consensus", "clients", "both"])
@pytest.mark.parametrize("name", ["float", "tensor"])
def test_state_that_validation_steps_carry(name, evaluate, recwarn):
    fit(Sums(name, in_training=False), evaluate=evaluate)
    assert any("their own model's" in str(each.message) for each in recwarn) == (evaluate != "consensus")


@pytest.mark.parametrize("evaluate", ["consensus", "clients"])
def test_a_metric_class_of_the_user_that_counts_samples(evaluate, recwarn):
    class Count(Metric):
        def __init__(self):
            super().__init__()
            self.add_state("seen", [], "cat")

        def update(self, x):
            self.seen.append(x)

        def compute(self):
            return torch.tensor(len(torch.cat(self.seen)))

    class Counts(AfterValidation):
        def validation_step(self, x):
            self.total.update(x)

    module = Counts("float", in_training=False)
    module.total, module.read = Count(), Count.compute
    assert (fit(module, evaluate=evaluate).result != 12) == has_warned(recwarn) == (evaluate == "clients")
