"""SCAFFOLD and FedNova with local momentum or a proximal term, against the equations of NIID-Bench and of FedNova."""

from functools import partial

import numpy as np
import pytest
import torch
from federations import Classifier, clients, loaders, silent_trainer

from lightning_fed import FedAvgStrategy, FedNova, ScaffoldStrategy
from lightning_fed.testing.check import MODES
from lightning_fed.testing.problem import LAYERS
from lightning_fed.testing.training import TwoLayers

QUICK = MODES.keys() - {"one by one"}
ONE_RATE = ["two learning rates"]  # FedNova's weights are scalars, so a_k has a closed form for one rate only


def use_sgd(monkeypatch, momentum, **options):
    """Momentum is one number, or one per layer."""

    def configure(self):
        layers = zip((self.first, self.second), self.rates, np.broadcast_to(momentum, 2).tolist())
        groups = [{"params": layer.parameters(), "lr": lr, "momentum": m} for layer, lr, m in layers]
        return torch.optim.SGD(groups, momentum=0.5, **options)

    monkeypatch.setattr(TwoLayers, "configure_optimizers", configure)


def train(problem, x, i, round, momentum, dampening=0.0, nesterov=False, mu=0.0, after=0.0):
    m, y, buffer = np.repeat(np.broadcast_to(momentum, 2), LAYERS), x, None
    for minibatch in problem.minibatches(i, round):
        g = problem.gradient(y, minibatch) + mu * (y - x)
        buffer = g if buffer is None else m * buffer + (1 - dampening) * g
        y = y - problem.rates * (g + m * buffer if nesterov else buffer) - problem.rates * after
    return y


def scaffold(problem, **sgd):
    """The correction is subtracted after the optimizer's step."""
    N, x, models = problem.num_clients, problem.start, []
    c_i = np.zeros((N, len(x)))
    for round in range(problem.rounds):
        c, ys = c_i.mean(axis=0), []
        for i in problem.cohort(round):
            ys.append(train(problem, x, i, round, after=c - c_i[i], **sgd))
            c_i[i] += (x - ys[-1]) / (len(problem.minibatches(i, round)) * problem.rates) - c
        x = np.mean(ys, axis=0)
        models.append(x)
    return np.stack(models)


def fednova(problem, norm, tau, **sgd):
    x, models = problem.start, []
    for round in range(problem.rounds):
        S = problem.cohort(round)
        p, K = problem.weights(S), np.array([len(problem.minibatches(i, round)) for i in S])
        d = [(x - train(problem, x, i, round, **sgd)) / a for i, a in zip(S, norm(K, problem.rates[0]))]
        x = x - (p @ tau(K, problem.rates[0])) * (p @ d)
        models.append(x)
    return np.stack(models)


def heavy_ball(K, eta, m=0.6):
    return (K - m * (1 - m**K) / (1 - m)) / (1 - m)


def nesterov(K, eta, m=0.6):
    return K + m * heavy_ball(K, eta)


def both_terms(K, eta, m=0.6, mu=0.7):
    """The sum over the weights of single gradients, from powers of the transition matrix of (distance, buffer)."""
    A = np.array([[1 - eta * mu, eta * m], [-mu, m]])
    return np.array([sum((np.linalg.matrix_power(A, j) @ [eta, 1])[0] for j in range(k)) / eta for k in K])


@pytest.mark.parametrize(
    ("sgd", "leave_out"),
    [
        ({"momentum": 0.9}, ()),
        ({"momentum": 0.6, "nesterov": True}, QUICK),
        ({"momentum": 0.6, "dampening": 0.3}, QUICK),
        ({"momentum": (0.0, 0.8)}, QUICK - {"waves"}),
    ],
    ids=["momentum", "nesterov", "dampening", "per layer"],
)
def test_scaffold(monkeypatch, sgd, leave_out, check_algorithm):
    use_sgd(monkeypatch, **sgd)
    check_algorithm(ScaffoldStrategy, partial(scaffold, **sgd), leave_out=leave_out)


@pytest.mark.parametrize(
    ("sgd", "mu", "norm", "tau", "leave_out"),
    [
        ({"momentum": 0.6}, 0.0, heavy_ball, heavy_ball, ()),
        ({"momentum": 0.6, "nesterov": True}, 0.0, nesterov, nesterov, QUICK),
        ({"momentum": 0.0}, 1.0, lambda K, eta: (1 - (1 - eta) ** K) / eta, lambda K, eta: K, ONE_RATE),
        ({"momentum": 0.6}, 0.7, both_terms, heavy_ball, QUICK),
    ],
    ids=["momentum", "nesterov", "proximal", "both"],
)
def test_fednova(monkeypatch, sgd, mu, norm, tau, leave_out, check_algorithm):
    use_sgd(monkeypatch, **sgd)
    equations = partial(fednova, norm=norm, tau=tau, mu=mu, **sgd)
    check_algorithm(lambda **f: FedAvgStrategy(weighting=FedNova(), mu=mu, **f), equations, leave_out=leave_out)


def test_fednova_rejects_adam():
    class WithAdam(Classifier):
        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    trainer = silent_trainer(FedAvgStrategy(num_clients=2, weighting=FedNova()), max_epochs=1)
    with pytest.raises(ValueError, match=r"weighting=FedNova\(.* requires SGD steps, .* Adam"):
        trainer.fit(WithAdam(), *loaders(clients(2)))
