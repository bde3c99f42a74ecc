"""Metrics and loss scaling stay vectorized. A step with other effects has exactly those of sequential training."""

import itertools
import logging
import math
import sys
import warnings
from collections import defaultdict
from functools import lru_cache, partial
from types import SimpleNamespace

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
import torch.nn.functional as F
import torchmetrics as tm
from federations import CLASSES, FEATURES, all_rows, loaders, samples, silent_trainer, small_network
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import MixedPrecision
from torch.utils.data import DataLoader, TensorDataset, default_collate
from torchmetrics.functional import accuracy
from vectorized_runs import falls_back

from lightning_fed import DFedSAMStrategy, DSGTStrategy, GossipStrategy
from lightning_fed.data import FederatedDataset
from lightning_fed.features.vectorized.step import VectorizedStep

TASK = {"task": "multiclass", "num_classes": CLASSES}
SIZES = [8, 8, 6, 12, 12]  # the third client's last minibatch cannot join its neighbors'


class Meter:
    def __init__(self):
        self.total, self.count = 0, 0

    def add(self, value, count):
        self.total += value * count
        self.count += count


class Program(pl.LightningModule):
    def __init__(self, body):
        super().__init__()
        self.net, self.body = small_network(), body
        self.accuracy, self.mean, self.all = tm.Accuracy(**TASK), tm.MeanMetric(), tm.CatMetric()
        self.scores = tm.MetricCollection([tm.Precision(**TASK), tm.Recall(**TASK)], prefix="train/")
        self.error, self.calls = tm.MeanSquaredError(), torch.zeros(())
        self.large, self.array, self.weights = torch.ones(10_000), np.ones(10_000), [*self.parameters()]
        self.kept = SimpleNamespace(weight=self.weights[0])
        self.outputs, self.history, self.meter, self.average = [], defaultdict(list), Meter(), None

    def training_step(self, batch, batch_idx):
        logits = self.net(batch[0])
        loss = F.cross_entropy(logits, batch[1])
        output = self.body(self, loss, logits, batch[1])
        return loss if output is None else output

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.5)


class Record(pl.Callback):
    def __init__(self):
        self.seen = []

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        self.seen.append(dict(trainer.callback_metrics))

    def on_train_epoch_end(self, trainer, module):
        counts = [each.update_count for each in module.modules() if isinstance(each, tm.Metric)]
        history = {name: [*values] for name, values in module.history.items()}
        self.seen.append([dict(trainer.callback_metrics), [*module.outputs], [*module.all.value], history, counts])
        self.seen.append({**vars(module.meter)})
        module.outputs.clear()


def fit(body, clients_per_step, make=GossipStrategy, module=Program, path=None, **settings):
    pl.seed_everything(0, verbose=False)
    data = FederatedDataset(samples(sum(SIZES)), np.split(np.arange(sum(SIZES)), np.cumsum(SIZES)[:-1]))
    strategy, record = make(num_clients=len(SIZES), clients_per_step=clients_per_step), Record()
    trainer = silent_trainer(strategy, callbacks=[record], **{"max_epochs": 2, "precision": "64-true", **settings})
    trainer.fit(module(body), loaders(data)[0], ckpt_path=path)
    return trainer, record.seen


def assert_as_sequential(body, clients_per_step=4, **settings):
    (together, seen), (alone, expected) = (fit(body, number, **settings) for number in (clients_per_step, 1))
    np.testing.assert_allclose(all_rows(together.strategy), all_rows(alone.strategy), rtol=0, atol=1e-10)
    torch.testing.assert_close(seen, expected)


@pytest.fixture
def vectorized(monkeypatch):
    """The sizes of the groups that have trained."""
    sizes, run = [], VectorizedStep.run

    def spy(self, joint, numbers, *args):
        result = run(self, joint, numbers, *args)
        sizes.append(len(numbers))
        return result

    monkeypatch.setattr(VectorizedStep, "run", spy)
    return sizes


def metric_objects(self, loss, logits, y):
    self.log("batch", self.accuracy(logits, y), on_epoch=True)
    self.log("object", self.accuracy, on_epoch=True)
    self.mean.update(loss)
    self.log("loss", self.mean, on_step=False, on_epoch=True)
    return loss + self.error(logits[:, 0], y.to(logits))


def collection(self, loss, logits, y):
    self.log_dict({f"batch/{name}": value for name, value in self.scores(logits, y).items()})
    self.log_dict(self.scores, on_epoch=True)


def ordered_metrics(self, loss, logits, y):
    self.all.update(logits[:, 0])
    self.all.update(loss)
    self.scores.update(logits, y)


def computes(self, loss, logits, y):
    self.scores.update(logits, y)
    self.log_dict(self.scores.compute())


def harmless(self, loss, logits, y):
    handle = self.net.register_forward_hook(lambda layer, inputs, output: 2 * output)
    doubled = self.net(torch.func.grad(lambda x: x.square().sum())(self.large[:1] * logits[:, :1].expand(-1, FEATURES)))
    handle.remove()
    mask = torch.zeros(CLASSES).fill_(self.large.requires_grad + 1)
    return loss + (doubled.relu_() * mask * logits.data).mean() / 100


def functions(self, loss, logits, y):
    self.log("accuracy", accuracy(logits, y, **TASK))
    self.log("f1", tm.functional.f1_score(logits, y, average="macro", **TASK))
    self.log("perplexity", math.exp(loss.item()), on_epoch=True)


def scikit_learn(self, loss, logits, y):
    from sklearn.metrics import accuracy_score

    self.log("accuracy", accuracy_score(y.cpu().numpy(), np.argmax(logits.detach().cpu().numpy(), axis=1)))


def numbers(self, loss, logits, y):
    correct = (logits.data.argmax(1) == y).sum().item()
    assert isinstance(correct, int)
    self.log_dict({"loss": round(loss.item(), 3), "error": 1 - correct / len(y)}, on_epoch=True)
    self.log("tensor", torch.tensor(correct / len(y)))
    return loss / loss.item() + logits[y > 0].square().sum() / 100


def attributes(self, loss, logits, y):
    self.outputs.append({"loss": loss, "logits": logits.detach(), "number": loss.item()})
    self.history["labels"].extend(y.tolist())
    self.meter.add(loss.item(), len(y))
    self.average = loss.detach() if self.average is None else 0.9 * self.average + 0.1 * loss.detach()
    return self.outputs[-1]["loss"] / self.average * self.meter.total / self.meter.count


def lazy_values(self, loss, logits, y):
    if self.average is None:
        self.average, self.table = loss.item(), (torch.arange(2.0), torch.ones(2))
    return loss / self.average * self.table[1].sum()


def later(body, self, *args):
    return body(self, *args) if self.current_epoch and self.trainer.fit_loop.batch_idx else None


@pytest.mark.parametrize("body", [metric_objects, collection, ordered_metrics, harmless])
def test_results_are_those_of_sequential_training(body, vectorized):
    assert_as_sequential(body)
    assert sum(vectorized) == 20


def test_parameters_keep_their_class_and_tags(vectorized):
    class Tagged(Program):
        def setup(self, stage):
            self.weights[0].decay = 0.5

    def body(self, loss, *_):
        weights = [each for each in self.parameters() if type(each) is torch.nn.Parameter]
        return loss + sum(getattr(each, "decay", 0.1) * each.square().sum() for each in weights)

    assert_as_sequential(partial(later, body), module=Tagged)
    assert sum(vectorized) == 20


@pytest.mark.parametrize(("kind", "key"), [(set, lambda each: each), (dict.fromkeys, id), (list, id)])
def test_a_step_that_can_look_up_parameters_runs_sequentially(kind, key):
    class Decays(Program):
        def setup(self, stage):
            self.decayed = kind([key(self.weights[0])])

    def body(self, loss, *_):
        return loss + sum(each.square().sum() for each in self.parameters() if key(each) in self.decayed)

    with falls_back("look up parameters by identity"):
        assert_as_sequential(partial(later, body), module=Decays)


@pytest.mark.parametrize("kind", [list, tuple, None])
def test_a_step_that_later_compares_parameters_with_a_list_runs_sequentially(kind):
    class Decays(Program):
        def setup(self, stage):
            self.decayed = kind and kind([self.weights[0]])

    def body(self, loss, *_):
        listed = self.decayed or self.trainer.optimizers[0].param_groups[0]["params"][:1]
        return loss + sum(each.square().sum() for each in self.parameters() if any(each is one for one in listed))

    with falls_back("look up parameters by identity"):
        assert_as_sequential(partial(later, body), module=Decays)


def test_a_second_pass_does_not_count(vectorized):
    assert_as_sequential(metric_objects, make=partial(DFedSAMStrategy, rho=0.05), max_epochs=1)
    assert sum(vectorized) == 10


class ScalesItsBatch(Program):
    def training_step(self, batch, batch_idx):
        if self.current_epoch and batch_idx:
            batch[0] /= 2
        return super().training_step(batch, batch_idx)


def test_side_effects_may_begin_within_an_accumulated_step(vectorized):
    with falls_back("changes its minibatch"):
        assert_as_sequential(metric_objects, module=ScalesItsBatch, accumulate_grad_batches=2)
    assert sum(vectorized) == 14


class WithHook(Program):
    def on_train_batch_end(self, outputs, batch, batch_idx):
        self.log("so far", self.mean.compute() + outputs["logits"].sum(), on_epoch=True)


def test_hooks_and_steps_see_what_the_other_has_left(vectorized):
    def body(self, loss, logits, y):
        self.mean(loss)
        return {"loss": loss, "logits": logits.detach()}

    assert_as_sequential(body, module=WithHook)
    assert sum(vectorized) == 20


def test_a_step_reads_what_its_clients_hook_has_left():
    class Counts(Program):
        def on_train_batch_end(self, outputs, batch, batch_idx):
            self.meter.total += outputs["loss"].item()

    with falls_back("each client has its own `meter.total`"):
        assert_as_sequential(lambda self, loss, *_: loss / (1 + self.meter.total), module=Counts)


def test_a_resumed_fit_is_identical(tmp_path):
    fit(metric_objects, 4, max_epochs=1)[0].save_checkpoint(path := tmp_path / "one.ckpt")
    resumed, whole = fit(metric_objects, 4, path=path)[0], fit(metric_objects, 4)[0]
    np.testing.assert_array_equal(all_rows(resumed.strategy), all_rows(whole.strategy))


def branches(self, loss, logits, y):
    self.mean(loss)
    self.outputs.append(loss.item())
    return 2 * loss if loss.item() > 1.4 else loss


def hides_a_branch(self, loss, logits, y):
    try:
        return 2 * loss if loss.item() > 1.4 else loss
    except RuntimeError:
        return loss


def reads_its_list(self, loss, logits, y):
    self.outputs.append(loss.detach())
    self.log("mean", torch.stack(self.outputs).mean())


def reads_a_metric_state(self, loss, logits, y):
    self.mean(loss)
    self.log("weight", 1 * self.mean.weight)


def resets(self, loss, logits, y):
    self.mean(loss)
    self.log("mean", self.mean.compute())
    self.mean.reset()


def fills_a_shared_tensor(self, loss, logits, y):
    total = torch.zeros(())
    total += loss.item()


def decays(self, *args):
    self.trainer.optimizers[0].param_groups[0]["lr"] *= 0.9


def branches_on_a_counter(self, loss, logits, y):
    self.meter.count += len(y)
    return loss if self.meter.count % 8 else 2 * loss


def scales_a_gradient(self, loss, logits, y):
    if logits.requires_grad:
        logits.register_hook(lambda gradient: 0.96 * gradient)


def adds_a_hook(self, *args):
    self.net.register_forward_hook(lambda layer, inputs, output: 0.9 * output)


def shrinks_a_weight(self, loss, *args):
    self.net[-1].bias.data.mul_(0.9)


def writes_an_array(self, loss, *args):
    self.array += 1
    return loss / self.array[0]


def fails_backward(self, loss, logits, y):
    self.mean(loss)
    return loss + torch.utils.checkpoint.checkpoint(torch.tanh, logits, use_reentrant=False).mean()


IMPURE = {
    "functions": (functions, "fails under vmap"),
    "scikit-learn": (scikit_learn, "numpy"),
    "numbers": (numbers, "`item`"),
    "attributes": (attributes, "`item`"),
    "lazy values": (lazy_values, "`item`"),
    "branch": (branches, "`item`"),
    "hidden branch": (hides_a_branch, "`item`"),
    "list": (reads_its_list, "changes `outputs`"),
    "metric state": (reads_a_metric_state, "Unreadable"),
    "compute": (computes, "MetricCollection.compute"),
    "reset": (resets, "MeanMetric.compute"),
    "new tensor": (fills_a_shared_tensor, "`item`"),
    "rate": (decays, "changes `param_groups`"),
    "numpy": (lambda self, loss, *_: loss * np.random.rand(), "numpy.random"),
    "counter": (branches_on_a_counter, "changes `meter.count`"),
    "requires_grad": (scales_a_gradient, "`requires_grad`"),
    "grad_fn": (lambda self, loss, *_: loss if loss.grad_fn is None else 2 * loss, "`grad_fn`"),
    "is_leaf": (lambda self, loss, *_: loss if loss.is_leaf else 2 * loss, "`is_leaf`"),
    "grad": (lambda self, loss, logits, y: loss * (y.grad is None), "`grad`"),
    "retain_grad": (lambda self, loss, *_: loss.retain_grad(), "`retain_grad`"),
    "forward hook": (adds_a_hook, "registers a hook"),
    "weight": (shrinks_a_weight, "a parameter in place"),
    "reference": (lambda self, loss, *_: loss + self.kept.weight.sum() ** 2 / 100, "own reference to a parameter"),
    "large tensor": (lambda self, loss, *_: loss / self.large.data.add_(1)[0].item(), "changes a tensor in place"),
    "array": (writes_an_array, "changes `array`"),
    "optimizer state": (lambda self, loss, *_: loss * len(self.optimizers().state), "optimizer"),
    "new tag": (lambda self, *_: setattr(next(self.parameters()), "seen", True), "an attribute of a parameter"),
    "backward": (fails_backward, "the vectorized step fails"),
}


@pytest.mark.integration
@pytest.mark.parametrize("name", IMPURE)
def test_a_step_that_becomes_impure_runs_sequentially(name, vectorized):
    body, reason = IMPURE[name]
    with falls_back(f"^clients_per_step=4 .*{reason}"):
        assert_as_sequential(partial(later, body))
    assert sum(vectorized) == 14


@pytest.mark.parametrize("body", [attributes, scales_a_gradient, decays])
def test_single_steps_run_sequentially(body, vectorized):
    with falls_back():
        assert_as_sequential(body, max_epochs=1)
    assert not vectorized


def test_auto_falls_back_in_a_later_step(vectorized):
    with falls_back('^clients_per_step="auto"'):
        assert_as_sequential(partial(later, branches), "auto", accumulate_grad_batches=2, max_epochs=3)
    assert vectorized


CALLS = 0


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["print", "error", "logging", "logger", "file", "global", "closure", "method", "next"])
def test_effects_outside_the_module_happen_once_per_client(kind, capsys, tmp_path):
    kept, calls, logged, printed = [], 0, [], []
    keep, log, handler = kept.append, logging.Logger("steps"), logging.Handler()
    numbers = itertools.count() if kind == "next" else None
    handler.emit = logged.append
    log.addHandler(handler)

    def body(self, loss, *_):
        global CALLS
        nonlocal calls
        CALLS, calls = CALLS + (kind == "global"), calls + (kind == "closure")
        if kind in ("print", "error"):
            print("@", file=sys.stdout if kind == "print" else sys.stderr)
        elif kind == "file":
            with (tmp_path / "file").open("a") as file:
                file.write("@")
        else:
            effects = {
                "logging": lambda: log.info("@"),
                "logger": lambda: self.logger.log_metrics({"step": 1.0}),
                "method": lambda: keep(loss.detach()),
                "next": lambda: next(numbers),
            }
            effects.get(kind, int)()

    def count(clients_per_step):
        logger = CSVLogger(tmp_path / str(clients_per_step))
        fit(partial(later, body), clients_per_step, logger=logger)
        printed.extend(capsys.readouterr())
        text = "".join([*printed, *(path.read_text() for path in tmp_path.glob("file"))])
        rows = sum(len(path.read_text().splitlines()) - 1 for path in tmp_path.glob("*/*/*/metrics.csv"))
        drawn = int(repr(numbers)[6:-1]) if numbers else 0
        return text.count("@") + len(kept + logged) + calls + CALLS + rows + drawn

    start, alone = CALLS, count(1)
    with falls_back():
        assert count(4) - alone == alone - start == 7


def test_the_steps_own_error_comes_from_the_sequential_run():
    with warnings.catch_warnings(), pytest.raises(KeyError, match="missing"):
        warnings.filterwarnings("error", ".*one by one")
        fit(partial(later, lambda *_: {}["missing"]), 4)


def test_a_hook_on_a_parameter_gets_one_clients_gradient(vectorized):
    class Normalizes(Program):
        def on_train_epoch_end(self):
            self.net[0].weight.register_hook(lambda gradient: gradient / gradient.norm())

    with falls_back("a parameter has a hook"):
        assert_as_sequential(lambda *_: None, module=Normalizes)
    assert sum(vectorized) == 10


def test_a_second_pass_over_accumulated_minibatches_is_sequential():
    with falls_back("accumulated minibatches"):
        fit(lambda *_: None, 4, partial(DFedSAMStrategy, rho=0.05), accumulate_grad_batches=2, max_epochs=1)


@pytest.mark.integration
@pytest.mark.parametrize("body", [metric_objects, pytest.param(partial(later, metric_objects), marks=pytest.mark.slow)])
def test_a_compiled_step_runs_eagerly(body):
    def make(clients_per_step, **settings):
        return GossipStrategy(
            clients_per_step=clients_per_step, compile_clients=clients_per_step > 1 and "trace", **settings
        )

    with pytest.warns(UserWarning, match="runs eagerly") as caught:
        assert_as_sequential(body, make=make)
    assert sum("runs eagerly" in str(each.message) for each in caught) == 1


@pytest.mark.parametrize(
    ("make", "settings"),
    [
        (GossipStrategy, {"gradient_clip_val": 1.0, "accumulate_grad_batches": 2}),
        (partial(DFedSAMStrategy, rho=0.05), {}),
        (partial(DSGTStrategy, local_steps=1), {}),
    ],
)
def test_each_client_has_its_own_loss_scale(make, settings, vectorized):
    def overflows(self, loss, logits, y):
        return loss * torch.where((y[0] == 0) & (self.current_epoch == 1), 1e9, 1.0)

    rows, scales = [], []
    for number in (4, 1):
        plugin = MixedPrecision(
            "16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=64.0, backoff_factor=0.75, growth_interval=2)
        )
        strategy = fit(overflows, number, make, plugins=[plugin], precision=None, max_epochs=3, **settings)[0].strategy
        rows.append(all_rows(strategy))
        scales.append([tuple(map(float, strategy.bank.training.scale_of(client))) for client in range(len(SIZES))])
    assert scales[0] == scales[1] and sum(vectorized) >= 10
    assert any(scale % 3 == 0 for scale, _ in scales[0])  # only an overflow adds the factor 3
    np.testing.assert_allclose(*rows, rtol=0, atol=2e-3)


@pytest.mark.parametrize("clients_per_step", [1, 4])
def test_a_collection_counts_each_sample_once(clients_per_step):
    trainer, _ = fit(lambda self, loss, logits, y: self.scores.update(logits, y), clients_per_step, max_epochs=1)
    assert [int(each.tp + each.fn) for each in trainer.lightning_module.scores.values()] == [sum(SIZES)] * 2


def test_a_later_write_into_a_shared_tensor_is_each_clients_own():
    with falls_back("in place"):
        assert_as_sequential(partial(later, lambda self, loss, *_: loss / self.calls.add_(1)))


def test_auto_alternates_with_steps_that_keep_their_graphs(vectorized):
    with falls_back("each client has its own"):
        assert_as_sequential(attributes, "auto")
    assert not vectorized


def test_weights_that_hooks_swap_around_a_step():
    class Swapping(Program):
        def on_train_batch_start(self, batch, batch_idx):
            weight = next(self.parameters())
            self.kept, weight.data = weight.data, 1.3 * weight.data

        def on_train_batch_end(self, outputs, batch, batch_idx):
            weight = next(self.parameters())
            weight.data = weight.data - 0.3 * self.kept

    assert_as_sequential(lambda *_: None, module=Swapping)


@pytest.mark.parametrize("setting", [4, "auto", "heuristic"])
@pytest.mark.parametrize("convert", [torch.Tensor.detach, torch.Tensor.item])
def test_a_list_outside_the_module_gets_each_loss_once(setting, convert):
    def losses_with(clients_per_step):
        losses = []
        fit(lambda self, loss, *_: losses.append(convert(loss)), clients_per_step, max_epochs=1)
        return losses

    torch.testing.assert_close(losses_with(setting), losses_with(1))


def test_a_first_step_that_caches_weights_runs_sequentially():
    @lru_cache
    def zero_like_weights(module):
        return 0 * next(module.parameters()).detach().sum()

    with falls_back("vmap|vectorized step fails"):
        assert_as_sequential(lambda self, loss, *_: loss + zero_like_weights(self))


class Sparse(Program):
    def __init__(self, body):
        super().__init__(body)
        self.register_buffer("edges", torch.eye(2).to_sparse(), persistent=False)
        self.register_buffer("dense", torch.eye(2), persistent=False)


def decays_edges(self, loss, *_):
    return loss * self.edges.mul_(0.5).to_dense().sum()


def test_a_step_that_changes_a_sparse_tensor_runs_sequentially():
    with falls_back("changes a tensor in place"):
        assert_as_sequential(decays_edges, module=Sparse)


def test_a_second_pass_does_not_change_a_sparse_tensor_again():
    bodies = decays_edges, lambda self, loss, *_: loss * self.dense.mul_(0.5).sum()
    sparse, dense = (all_rows(fit(body, 1, DFedSAMStrategy, Sparse)[0].strategy) for body in bodies)
    np.testing.assert_array_equal(sparse, dense)


def test_a_warning_in_lightnings_format_is_no_output(vectorized):
    def warns(*_):
        sys.stderr.write(warnings.formatwarning("no batching rule", UserWarning, "lightning_fed/step.py", 1))

    fit(warns, 4)
    assert sum(vectorized) == 20


def test_a_frozen_integer_parameter_stays_vectorized(vectorized):
    class Indexed(Program):
        def __init__(self, body):
            super().__init__(body)
            self.species = torch.nn.Parameter(torch.arange(3), requires_grad=False)

    assert_as_sequential(lambda self, loss, *_: loss * self.species[2], module=Indexed)
    assert max(vectorized) > 1


def test_a_logged_tensor_may_change_afterwards(vectorized):
    def body(self, loss, logits, y):
        self.log("without penalty", loss, on_epoch=True)
        loss += logits.square().mean()

    assert_as_sequential(body, max_epochs=1)
    assert vectorized


@pytest.mark.parametrize("make", [GossipStrategy, partial(DSGTStrategy, local_steps=1)], ids=["weights", "gradients"])
@pytest.mark.parametrize("kept", [0, 3], ids=["a minibatch", "a layer"])
def test_one_client_skips_something_while_gradients_accumulate(make, kept, vectorized):
    data = FederatedDataset(samples(32), np.arange(32).reshape(4, 8))

    def collate(items):
        items = items[:kept] if torch.equal(items[0][0], data[0][0]) else items
        return default_collate(items) if items else None

    def body(self, loss, logits, y):
        return loss if len(y) == 4 else next(self.parameters()).square().sum()

    rows = []
    for number in (4, 1):
        pl.seed_everything(0, verbose=False)
        strategy = make(clients_per_step=number)
        trainer = silent_trainer(strategy, max_epochs=1, precision="64-true", accumulate_grad_batches=2)
        trainer.fit(Program(body), DataLoader(data, 4, collate_fn=collate))
        rows.append(all_rows(strategy))
    np.testing.assert_allclose(*rows, rtol=0, atol=1e-10)
    assert vectorized == [3, 3]


def draws_in_a_fork():
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(1)
        return torch.rand(())


DRAWS = {
    "rewinds": draws_in_a_fork,
    "Generator": lambda: torch.rand((), generator=torch.Generator().manual_seed(1)),
    "in place": lambda: F.dropout(torch.ones(9), inplace=True).mean(),
}


@pytest.mark.parametrize("reason", DRAWS)
def test_later_draws_that_cannot_be_made_per_client_run_sequentially(reason):
    with falls_back(reason):
        assert_as_sequential(partial(later, lambda self, loss, *_: loss * DRAWS[reason]()))


@pytest.mark.parametrize("name", ["embedding", "one_hot"])
def test_an_index_out_of_range_is_reported(name):
    def body(self, loss, logits, y):
        weight = next(self.parameters())[:2]
        return loss + getattr(F, name)(y, weight if name == "embedding" else 2).sum()

    labels = torch.tensor([0, 1, 0, 2, 0, 1, 0, 1])  # the first and the last client are also tried sequentially
    data = FederatedDataset(TensorDataset(torch.randn(8, FEATURES), labels), np.arange(8).reshape(4, 2))
    with pytest.warns(UserWarning, match=f"`{name}` got an index outside 0 to 1"):
        silent_trainer(GossipStrategy(clients_per_step=4), max_epochs=1).fit(Program(body), DataLoader(data, 2))
