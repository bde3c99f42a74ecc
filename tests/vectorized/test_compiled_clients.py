"""Traced and compiled groups train like sequential clients, whatever the step reads from Python."""

import shutil
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import CLASSES, FEATURES, all_rows, clients, loaders, silent_trainer
from torch import nn
from torch.utils.data import TensorDataset
from vectorized_runs import CALLBACKS, OPTIMIZERS, STRATEGIES, Logging, falls_back, rows_of, train

from lightning_fed import GossipStrategy, ScaffoldStrategy
from lightning_fed.data import FederatedDataset
from lightning_fed.features.vectorized.compiled import step as compiled_step
from lightning_fed.features.vectorized.compiled import update
from lightning_fed.isolation.check import IsolationCheck

pytestmark = pytest.mark.integration
FACTOR = 1.0
COMPILED = pytest.param(True, marks=[pytest.mark.slow, pytest.mark.skipif(not shutil.which("g++"), reason="needs g++")])


def compare(*args, **kwargs):
    """The number of graphs of the backward pass, after :func:`checked_step`."""
    return len(checked_step(*args, **kwargs).graphs)


def checked_step(module, name="gossip", mode="trace", tolerance=1e-10, callbacks=list, size=3, **settings):
    """Check weights and logs against sequential training; returns the compiled step."""
    make = STRATEGIES.get(name, name)
    settings = {"num_clients": 6, "dataset": clients(6, 8, 0), "rounds": 3, "module": module, **settings}
    alone, expected = train(make, 1, callbacks=callbacks(), **settings)
    together, trainer = train(partial(make, compile_clients=mode), size, callbacks=callbacks(), **settings)
    np.testing.assert_allclose(rows_of(together), rows_of(alone), rtol=0, atol=tolerance)
    torch.testing.assert_close(
        trainer.callback_metrics, expected.callback_metrics, rtol=0, atol=max(tolerance, 1e-6), check_dtype=False
    )
    return getattr(together.fit.joint_step._vectorized, "compiled", None)


class Small(pl.LightningModule):
    def __init__(self, change=lambda self: None, transform=lambda self, logits: logits):
        super().__init__()
        self.layer, self.change, self.transform = nn.Linear(FEATURES, CLASSES), change, transform
        self.factor, self.nested, self.table = 1.0, SimpleNamespace(values={"factor": [1.0]}), torch.ones(CLASSES)
        self.array = np.ones(1)

    def on_train_epoch_start(self):
        if self.current_epoch == 2:
            self.change(self)

    def training_step(self, batch, batch_idx):
        loss = nn.functional.cross_entropy(self.transform(self, self.layer(batch[0])), batch[1])
        self.log("loss", loss, on_epoch=True)
        self.log("bias", self.layer.bias[0] + 0, on_epoch=True)
        return loss

    def configure_optimizers(self):
        groups = [{"params": [self.layer.weight], "weight_decay": 0.1}, {"params": [self.layer.bias], "lr": 0.3}]
        optimizer = torch.optim.SGD(groups, lr=0.1)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)]


@pytest.mark.parametrize(
    "name",
    [name if name in ("dfedsam", "fedprox") else pytest.param(name, marks=pytest.mark.slow) for name in STRATEGIES],
)
def test_twenty_rounds_with_buffers_dropout_and_logs_need_one_graph(name):
    graphs = checked_step(partial(Logging, norm=name == "dfedsam"), name, rounds=20).graphs
    sizes = sorted(shape[0] for shape, *_ in graphs)
    assert sizes == ([2, 3] if "cohort" in name else [3])  # a cohort of five is a group of each size


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("g++") is None, reason="needs a C++ compiler")
def test_compiled_sam_with_batch_norm_and_dropout():
    assert compare(convolutional, "dfedsam", True, rounds=20) == 1


@pytest.mark.skipif(shutil.which("g++") is None, reason="needs a C++ compiler")
def test_a_compiled_step_follows_the_scheduler():
    assert compare(Small, mode=True, rounds=20) == 1


def test_adam_with_clipping_accumulation_and_unequal_clients():
    module = partial(Logging, norm=False, optimizer=OPTIMIZERS["adamw"])
    assert compare(module, dataset=clients(6), accumulate_grad_batches=2, gradient_clip_val=0.3)


class Cycled(Small):
    """Its rate and momentum change at every step. One parameter is unused, and two get the same gradient tensor."""

    def __init__(self, optimizer):
        super().__init__(transform=lambda self, x: x * (self.first + self.second))
        self.first, self.second, self.unused = (nn.Parameter(torch.rand(CLASSES)) for _ in range(3))
        self.optimizer = optimizer

    def configure_optimizers(self):
        optimizer = self.optimizer(self.parameters(), weight_decay=0.1)
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.05, total_steps=100)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


KEEPS_STATE = partial(GossipStrategy, optimizer_state="keep")
BY_NORM, BY_VALUE = {"gradient_clip_val": 0.3}, {"gradient_clip_val": 0.05, "gradient_clip_algorithm": "value"}
UPDATES = {
    "dampening": (partial(torch.optim.SGD, momentum=0.9, dampening=0.3), "fedprox", BY_VALUE, 1),
    "nesterov": (partial(torch.optim.SGD, momentum=0.9, nesterov=True), ScaffoldStrategy, {}, 1),
    "adam": (torch.optim.Adam, "fedavg", {}, 1),
    "adamw": (torch.optim.AdamW, KEEPS_STATE, BY_NORM, 1),
    "amsgrad": (partial(torch.optim.Adam, amsgrad=True), "gossip", BY_NORM, 0),
}


@pytest.mark.parametrize("mode", ["trace", COMPILED])
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.slow) if name == "adam" else name for name in UPDATES]
)
def test_the_update_follows_a_schedule_with_one_graph(name, mode):
    optimizer, strategy, clipping, graphs = UPDATES[name]
    step = checked_step(partial(Cycled, optimizer), strategy, mode, rounds=20 if mode is True else 4, **clipping)
    assert (len(step.graphs), len(step.update.graphs)) == (1, graphs)


def clients_of_sizes(*sizes):
    samples = TensorDataset(torch.randn(sum(sizes), FEATURES), torch.arange(sum(sizes)) % CLASSES)
    return FederatedDataset(samples, np.split(np.arange(sum(sizes)), np.cumsum(sizes)[:-1]))


@pytest.mark.parametrize("mode", ["trace", COMPILED])
def test_smaller_groups_are_padded(mode):
    step = checked_step(Logging, mode=mode, size=6, dataset=clients_of_sizes(16, 4, 16, 8, 12, 16))
    assert sorted(shape[0] for shape, *_ in step.graphs) == [4, 6]


def test_groups_of_a_heuristic_size_are_padded():
    step = checked_step(Small, size="heuristic", num_clients=8, dataset=clients_of_sizes(*[8] * 7, 4))
    assert [shape[0] for shape, *_ in step.graphs] == [8]


@pytest.mark.parametrize("limit", [1, 2])
def test_a_short_last_minibatch_gets_a_graph_within_the_limit(limit, monkeypatch):
    monkeypatch.setattr(compiled_step, "MAX_SHAPES", limit)
    assert compare(Small, dataset=clients_of_sizes(*[7] * 6)) == limit


def test_a_rule_outside_the_graph():
    assert compare(Small, callbacks=CALLBACKS["asam"]) == 1


def test_mixed_precision():
    assert compare(Small, precision="bf16-mixed", tolerance=0.02) == 1


def convolutional():
    module = Logging(norm=False)
    images = nn.Linear(FEATURES, 32), nn.Unflatten(1, (2, 4, 4)), nn.Conv2d(2, 3, 3, padding=1), nn.BatchNorm2d(3)
    head = nn.ReLU(inplace=True), nn.MaxPool2d(2), nn.Dropout(0.2), nn.Flatten(), nn.Linear(12, CLASSES)
    module.net = nn.Sequential(*images, *head)
    return module


def test_convolutions():
    assert compare(convolutional) == 1


def test_the_isolation_check_passes():
    assert compare(Small, callbacks=lambda: [IsolationCheck()]) == 1


def unchanged(self, logits=None):
    return logits


CHANGES = {
    "attribute": (lambda self: setattr(self, "factor", 2.0), lambda self, x: x * self.factor, 2),
    "nested": (lambda self: self.nested.values.update(factor=[2.0]), lambda s, x: x * s.nested.values["factor"][0], 2),
    "epoch": (unchanged, lambda self, x: x * (1 + self.current_epoch), 3),
    "rebound tensor": (lambda self: setattr(self, "table", self.table * 2), lambda self, x: x * self.table, 1),
    "array": (lambda self: self.array.fill(2), lambda self, x: x * torch.as_tensor(self.array), 1),
    "hook": (lambda self: self.layer.register_forward_hook(lambda *args: 2 * args[2]), unchanged, 2),
    "tag": (lambda self: setattr(self.layer.bias, "k", 2), lambda self, x: x * getattr(self.layer.bias, "k", 1), 2),
    "frozen": (lambda self: self.layer.bias.requires_grad_(False), unchanged, 2),
    "rho": (lambda self: setattr(self.trainer.strategy.local_rules[0], "rho", 0.5), unchanged, 1),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_later_change_is_followed(name):
    *functions, graphs = CHANGES[name]
    assert compare(partial(Small, *functions), "dfedsam" if name == "rho" else "gossip") == graphs


def test_globals_and_closures_are_followed():
    factor = 1.0

    class Anneals(Small):
        def on_train_epoch_start(self):
            global FACTOR
            nonlocal factor
            FACTOR, factor = 1.0 + (self.current_epoch > 0), 1.0 + (self.current_epoch > 1)

    assert compare(partial(Anneals, transform=lambda self, x: x * FACTOR * factor)) == 3


@pytest.mark.parametrize(
    ("transform", "reason"),
    [
        (lambda self, x: print(end="") or x, r"test_compiled_clients.py:\d+"),
        (lambda self, x: x * torch.bernoulli(x.detach().sigmoid()), "draws random numbers"),
        (lambda self, x: x * (1 + self.global_step / 10), "keep changing"),
    ],
)
def test_an_untraceable_step_warns_once_and_runs_eagerly(transform, reason, monkeypatch):
    monkeypatch.setattr(compiled_step, "MAX_GRAPHS", 2)
    with pytest.warns(UserWarning, match=f"runs eagerly.*{reason}") as caught:
        assert compare(partial(Small, transform=transform), "dfedsam") == 0
    assert sum("runs eagerly" in str(warning.message) for warning in caught) == 1


IMPURE = {
    "attribute": (unchanged, lambda self, x: (self.current_epoch and setattr(self, "last", x.detach())) or x),
    "rate": (unchanged, lambda s, x: s.trainer.optimizers[0].param_groups[0].update(lr=0.3 + s.current_epoch) or x),
    "requires_grad": (unchanged, lambda self, x: 2 * x if self.current_epoch and x.requires_grad else x),
    "gradient hook": (lambda self: self.layer.bias.register_hook(lambda g: g / g.norm()), unchanged),
}


@pytest.mark.parametrize("name", IMPURE)
def test_an_impure_step_warns_once_and_runs_sequentially(name):
    with falls_back():
        assert checked_step(partial(Small, *IMPURE[name]), "dfedsam") is None


@pytest.mark.parametrize("compiler", ["missing", pytest.param("empty", marks=pytest.mark.slow)])
def test_a_broken_compiler_falls_back(compiler, tmp_path):
    from torch._inductor import config

    (tmp_path / "empty").touch(mode=0o755)
    with config.patch({"cpp.cxx": (str(tmp_path / compiler),)}), pytest.warns(UserWarning, match="eagerly.*compiler"):
        assert compare(Small, mode=True) == 0


def test_an_update_that_fails_to_compile_is_applied_once(monkeypatch):
    monkeypatch.setattr(update, "Graph", Mock(side_effect=OSError("disk full")))
    with pytest.warns(UserWarning, match="runs eagerly.*disk full"):
        assert compare(partial(Cycled, torch.optim.Adam)) == 0


@pytest.mark.parametrize("mode", ["trace", COMPILED])
@pytest.mark.parametrize("module", [Small, partial(Cycled, torch.optim.AdamW)], ids=["sgd", "adamw"])
def test_resuming_is_bitwise_identical(module, mode, tmp_path):
    def fit(rounds, path=None):
        pl.seed_everything(3, verbose=False)
        strategy = KEEPS_STATE(num_clients=7, clients_per_step=4, compile_clients=mode)
        trainer = silent_trainer(strategy, max_epochs=rounds)
        trainer.fit(module(), loaders(clients(7, 8, 0))[0], ckpt_path=path)
        assert strategy.fit.joint_step._vectorized.compiled.graphs
        return trainer

    fit(2).save_checkpoint(tmp_path / "two.ckpt")
    np.testing.assert_array_equal(all_rows(fit(4, tmp_path / "two.ckpt").strategy), all_rows(fit(4).strategy))


def test_sequential_clients_are_rejected():
    with pytest.raises(ValueError, match="Set clients_per_step"):
        GossipStrategy(compile_clients=True)
