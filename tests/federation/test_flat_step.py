"""Stepping pieces of the row gives the bits of the optimizer's own step, and the same state."""

import io
from functools import partial

import lightning.pytorch as pl
import pytest
import torch
from federations import FastClassifier, clients, loaders, silent_trainer
from torch import nn, optim

from lightning_fed import GossipStrategy
from lightning_fed.features.sharding.module import is_elementwise
from lightning_fed.federation.clients.rows import Rows
from lightning_fed.federation.steps.flat_step import FlatStep, flat_step

SHAPES = [(9, 7), (9,), (), (30, 11), (5,), (3, 3), (4,)]
OPTIMIZERS = {
    "momentum": partial(optim.SGD, lr=0.1, momentum=0.9, weight_decay=0.01, nesterov=True),
    "adam": partial(optim.Adam, amsgrad=True),
    "adamw": partial(optim.AdamW, weight_decay=0.1),
    "foreach": partial(optim.AdamW, foreach=True),
    "adagrad": optim.Adagrad,
    "nadam": optim.NAdam,
    "radam": optim.RAdam,
    "rmsprop": partial(optim.RMSprop, momentum=0.5, centered=True),
}


def train(make, is_flat, without_gradient=(), change=None):
    draw = torch.Generator().manual_seed(0)
    parameters = [nn.Parameter(torch.randn(shape, generator=draw)) for shape in SHAPES]
    rows = Rows(parameters[:-1], 1)
    rows.bind_row(0)
    optimizer = make([{"params": parameters[:5]}, {"params": parameters[5:], "lr": 0.03}])
    step = FlatStep(optimizer, rows, piece=100) if is_flat else optimizer.step
    for number in range(7):
        for index, parameter in enumerate(parameters):
            is_unused = (number, index) in without_gradient
            parameter.grad = None if is_unused else torch.randn(parameter.shape, generator=draw)
        versions = [parameter._version for parameter in parameters]
        assert step(closure=lambda: 7) == 7
        assert all(p._version > before for p, before in zip(parameters, versions) if p.grad is not None)
        if change is not None and number == 3:
            change(optimizer)
    return parameters, optimizer.state_dict()["state"]


def reload(optimizer):
    file = io.BytesIO()
    torch.save(optimizer.state_dict(), file)
    optimizer.load_state_dict(torch.load(io.BytesIO(file.getvalue())))


def replace_one_moment(optimizer):
    state = optimizer.state[optimizer.param_groups[0]["params"][1]]
    state["exp_avg"] = torch.ones_like(state["exp_avg"])


def replace_one_weight(optimizer):
    weight = optimizer.param_groups[0]["params"][1]
    weight.data = weight.data.clamp(-0.1, 0.1)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_weights_and_state_equal_those_of_the_ordinary_step(name):
    torch.testing.assert_close(train(OPTIMIZERS[name], True), train(OPTIMIZERS[name], False), rtol=1e-6, atol=1e-7)


@pytest.mark.parametrize("change", [None, reload, replace_one_moment, replace_one_weight])
@pytest.mark.parametrize("without_gradient", [(), [(3, 1)], [(number, 2) for number in range(7)]])
def test_parameters_that_skip_steps_and_state_that_the_user_changes(without_gradient, change):
    flat, ordinary = (train(optim.AdamW, is_flat, without_gradient, change) for is_flat in (True, False))
    torch.testing.assert_close(flat, ordinary, rtol=1e-6, atol=1e-7)


class OwnAdam(optim.Adam):
    pass


@pytest.mark.parametrize(
    "make", [optim.Adafactor, optim.LBFGS, optim.SparseAdam, OwnAdam, partial(optim.Adam, fused=True)]
)
def test_other_optimizers_keep_their_own_step(make):
    parameters = [nn.Parameter(torch.ones(3, 2)), nn.Parameter(torch.ones(2))]
    before = torch.get_rng_state()
    assert flat_step(make(parameters), Rows(parameters, 1)) is None
    assert torch.equal(before, torch.get_rng_state())


@pytest.mark.parametrize(("make", "expected"), [(OwnAdam, True), (optim.Adafactor, False), (optim.LBFGS, False)])
def test_elementwise_optimizers_are_recognized(make, expected):
    assert is_elementwise(make([nn.Parameter(torch.ones(3, 2))])) is expected


class WithAdam(FastClassifier):
    def configure_optimizers(self):
        return optim.AdamW(self.parameters())


def test_a_fit_uses_the_flat_step_and_ends_with_the_same_bits(monkeypatch):
    def fit():
        pl.seed_everything(0, verbose=False)
        strategy = GossipStrategy(num_clients=3, optimizer_state="keep")
        silent_trainer(strategy, max_epochs=2).fit(WithAdam(), loaders(clients(3))[0])
        return strategy

    flat = fit()
    monkeypatch.setattr("lightning_fed.federation.steps.flat_step.flat_step", lambda optimizer, rows: None)
    assert flat.fit.joint_step.local.flat is not None
    assert torch.equal(flat.bank.rows.matrix, fit().bank.rows.matrix)
