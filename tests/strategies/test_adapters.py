"""FedPEFT, the LoRA rules and Ferret against their equations."""

from copy import copy
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lora_networks import RANK, SCALING, first_a, with_lora
from peft import LoraConfig, get_peft_model
from torch import nn

import lightning_fed as fed
from lightning_fed.data import ClientLoaders
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.strategies.adapters import random_bases
from lightning_fed.strategies.adapters.truncation import truncate_into
from lightning_fed.testing.check import SEED

pytestmark = pytest.mark.filterwarnings("ignore:FedExLoRAStrategy changes the base weights")

RANKS = [1, 2, 2, 1, 2, 1]
TENSORS = [12, 4, 12, 3]  # the sizes of the network's parameters
# With adapters a model is the bias, A and B of the first layer, then those of the second.
SHAPES = [(4,), (RANK, 3), (4, RANK), (3,), (RANK, 4), (3, RANK)]
SIZES = [int(np.prod(shape)) for shape in SHAPES]
IS_A = np.repeat([False, True, False] * 2, SIZES)


def layers(y):
    """Views of (bias, A, B) of both layers."""
    parts = [part.reshape(shape) for part, shape in zip(np.split(y, np.cumsum(SIZES)[:-1]), SHAPES)]
    return parts[:3], parts[3:]


def truncated(y, rank):
    y = y.copy()
    for _, A, B in layers(y):
        A[rank:], B[:, rank:] = 0, 0
    return y


def lora_equations(problem, rule):
    U, b, V, c = np.split(problem.start, np.cumsum(TENSORS)[:-1])
    W = [U.reshape(4, 3).copy(), V.reshape(3, 4).copy()]
    start = [b, first_a(SHAPES[1]).numpy(), np.zeros(8), c, first_a(SHAPES[4]).numpy(), np.zeros(6)]
    adapted = copy(problem)
    adapted.rates = np.repeat([problem.rates[0]] * 3 + [problem.rates[-1]] * 3, SIZES)

    def gradient(y, minibatch):
        merged = [part for W0, (bias, A, B) in zip(W, layers(y)) for part in ((W0 + SCALING * B @ A).ravel(), bias)]
        g = problem.gradient(np.concatenate(merged), (problem.normalized(minibatch[0]), minibatch[1]))
        g, parts = np.split(g, np.cumsum(TENSORS)[:-1]), []
        for G, of_bias, (_, A, B) in zip(g[::2], g[1::2], layers(y)):
            G = G.reshape(len(B), -1)
            parts += [of_bias, (SCALING * B.T @ G).ravel(), (SCALING * G @ A.T).ravel()]
        return np.concatenate(parts)

    x = replace(problem.initial, weights=np.concatenate([part.ravel() for part in start]))
    y, seen = [x] * problem.num_clients, {"global": [], "evaluated": []}
    ranks = RANKS if rule == "flexlora" else [RANK] * problem.num_clients
    trains, shares = ~IS_A if rule == "ffa-lora" else True, IS_A if rule == "fedsa-lora" else True

    def received(i):
        return y[i].receive(replace(x, weights=truncated(x.weights, ranks[i])), shares)

    for round in range(problem.rounds):
        S = problem.cohort(round)
        p = problem.weights(S)
        for i in S:
            y[i] = adapted.train(received(i), i, round, gradient=gradient, trains=trains)
        x = problem.average([y[i] for i in S], p)
        for number, (_, A, B) in enumerate(layers(x.weights)):
            factors = [layers(y[i].weights)[number] for i in S]
            exact = sum(p_i * B_i @ A_i for p_i, (_, A_i, B_i) in zip(p, factors))
            if rule == "fedex-lora":
                W[number] += SCALING * (exact - B @ A)
            if rule == "flexlora":
                A[:] = np.linalg.svd(exact)[2][:RANK]
                A *= np.sign(A[range(RANK), np.abs(A).argmax(axis=1)])[:, None]
                B[:] = exact @ A.T
        seen["global"].append(replace(x, weights=x.weights[~IS_A]) if rule == "ffa-lora" else x)
        seen["evaluated"].append([received(i) for i in range(problem.num_clients)])
    names = {"fedit": ["global"], "ffa-lora": ["global"], "fedsa-lora": ["evaluated"]}.get(rule, seen)
    return {name: seen[name] for name in names}


def missed(problem, client, round):
    """The rounds whose result a client has not downloaded yet."""
    return range(max([0, *(each for each in range(round) if client in problem.cohort(each))]), round)


def lora_bytes(problem, round, rule):
    total = 0
    for i in problem.cohort(round):
        size = {"ffa-lora": (~IS_A).sum(), "fedsa-lora": IS_A.sum(), "flexlora": 7 + 14 * RANKS[i]}.get(rule, 35)
        total += 2 * (8 * size + problem.statistics_bytes)
        if rule == "fedex-lora":
            rank = RANK * sum(len(problem.cohort(each)) - 1 for each in missed(problem, i, round))
            total += 8 * 2 * min(rank * (3 + 4), 3 * 4)
    return total


LORA = {
    "fedit": fed.FedITStrategy,
    "ffa-lora": fed.FFALoRAStrategy,
    "fedex-lora": fed.FedExLoRAStrategy,
    "flexlora": partial(fed.FlexLoRAStrategy, client_ranks=RANKS),
    "fedsa-lora": fed.FedSALoRAStrategy,
}


@pytest.mark.parametrize("rule", LORA)
def test_lora_rule(rule, check_algorithm):
    equations, formula = partial(lora_equations, rule=rule), partial(lora_bytes, rule=rule)
    check_algorithm(lambda **federation: with_lora(LORA[rule](**federation)), equations, formula)


def test_fedpeft(check_algorithm):
    trains = np.repeat([False, True, True, True], TENSORS)

    def equations(problem):
        x, y, seen = problem.initial, [problem.initial] * problem.num_clients, []
        for round in range(problem.rounds):
            S = problem.cohort(round)
            for i in S:
                y[i] = problem.train(y[i].receive(x), i, round, trains=trains)
            x = problem.average([y[i] for i in S], problem.weights(S))
            seen.append(replace(x, weights=x.weights[trains]))
        return {"global": seen}

    def formula(problem, round):
        return 2 * len(problem.cohort(round)) * (8 * trains.sum() + problem.statistics_bytes)

    check_algorithm(fed.FedPEFTStrategy, equations, formula)


def ferret(problem, K=7, server_lr=0.8):
    """The models, and the elements that clients upload in each round."""
    x, y, seen, sent = problem.initial, [problem.initial] * problem.num_clients, [], []
    for round in range(problem.rounds):
        S, updates = problem.cohort(round), []
        sent.append(0)
        for i in S:
            y[i] = problem.train(y[i].receive(x), i, round)
            u = np.split(y[i].weights - x.weights, np.cumsum(TENSORS)[:-1])
            norms = {g: np.linalg.norm(u[g]) for g in (0, 2)}
            for g, norm in norms.items():
                k = max(2, int(K * (norm / max(norms.values()))))
                draw = np.random.default_rng(derive_seed(Stream.COMPRESSION, SEED, round, g))
                V = np.where(draw.random((k, 12), dtype=np.float32) < 0.5, 1, -1)
                u[g] = V.T @ V @ u[g] / k
                sent[-1] += k + 1 + TENSORS[g + 1]
            updates.append(replace(y[i], weights=x.weights + server_lr * np.concatenate(u)))
        x = problem.average(updates, problem.weights(S))
        seen.append(x)
    return seen, sent


def test_ferret(monkeypatch, check_algorithm):
    def formula(problem, round):
        S, before = problem.cohort(round), {i for each in range(round) for i in problem.cohort(each)}
        down = sum(min(31, 21 * len(missed(problem, i, round))) if i in before else 31 for i in S)
        return 8 * (ferret(problem)[1][round] + down) + 2 * len(S) * problem.statistics_bytes

    monkeypatch.setattr(random_bases, "CHUNK", 36)
    make = partial(fed.FerretStrategy, num_bases=7, server_lr=0.8)
    check_algorithm(make, lambda problem: {"global": ferret(problem)[0]}, formula)


def test_the_reconstruction_is_unbiased_with_the_stated_variance():
    u, k, draws = torch.tensor([[1.0, -2.0, 0.5, 0.0]]), 2, 2000
    coordinates = (random_bases.project(u, torch.tensor([k]), seed, 3)[0] for seed in range(draws))
    errors = torch.stack([random_bases.reconstruct(each, seed, 4) for seed, each in enumerate(coordinates)]) - u
    assert (errors.mean(dim=0).abs() < 4 * errors.std(dim=0) / draws**0.5).all()
    assert float(errors.square().sum(dim=1).mean()) == pytest.approx(3 / k * float(u.square().sum()), rel=0.1)


def test_components_without_a_singular_value_keep_their_direction():
    a, b = torch.full((3, 2), 7.0), torch.ones(2, 3)
    truncate_into(a, b, torch.tensor([[0.0, -1.0], [0.0, -2.0]]).double(), torch.eye(2).double())
    torch.testing.assert_close(a, torch.tensor([[0.0, 1.0], [7.0, 7.0], [7.0, 7.0]]))
    torch.testing.assert_close(b, torch.tensor([[-1.0, 0.0, 0.0], [-2.0, 0.0, 0.0]]))


class Quadratic(LightningModule):
    """The loss ||W - T||^2 / 2 with W = B A of rank 1, from A = (1, 0.5) and B = 0."""

    def __init__(self):
        super().__init__()
        network = nn.Sequential(nn.Linear(2, 2, bias=False))
        nn.init.zeros_(network[0].weight)
        self.net = get_peft_model(network, LoraConfig(r=1, lora_alpha=1, target_modules=["0"]))
        network[0].lora_A["default"].weight.data = torch.tensor([[1.0, 0.5]])
        self.seen = []

    def forward(self):
        return self.net(torch.eye(2)).T

    def training_step(self, target, batch_idx):
        return (self() - target[0]).square().sum() / 2

    def on_train_epoch_end(self):
        self.seen += self().flatten().tolist()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def fit_quadratic(kind, path):
    targets = torch.tensor([[[[1.0, 2.0], [0.0, 1.0]]], [[[3.0, 0.0], [1.0, -1.0]]]])
    trainer = silent_trainer(kind(num_clients=2, local_steps=2), max_epochs=3)
    trainer.fit(module := Quadratic(), ClientLoaders([*targets], batch_size=1))
    trainer.save_checkpoint(path)
    return module


QUADRATIC = {
    "FedIT": ".492539 .242168 .098508 .048434 1.037573 .500674 .215388 .103934 1.563733 .742869 .335104 .159195",
    "FFALoRA": ".468750 .234375 .093750 .046875 .827637 .413818 .165527 .082764 1.102409 .551205 .220482 .110241",
    "FlexLoRA": ".495759 .239833 .098813 .047803 .982103 .448205 .203787 .093003 1.505960 .657758 .325264 .142065",
    "FedExLoRA": ".495820 .239707 .098508 .048434 1.052957 .484530 .215774 .103494 1.595155 .704558 .335836 .158090",
}


@pytest.mark.parametrize("name", QUADRATIC)
def test_three_rounds_on_a_quadratic(name, tmp_path):
    module = fit_quadratic(getattr(fed, f"{name}Strategy"), tmp_path / "end.ckpt")
    assert module.seen == pytest.approx([*map(float, QUADRATIC[name].split())], abs=1e-6)


def test_personal_models_on_the_quadratic(tmp_path):
    module = fit_quadratic(fed.FedSALoRAStrategy, tmp_path / "end.ckpt")
    expected = [1.264228, 0.545718, 0.321074, 0.138595], [1.923691, 0.830382, 0.367241, 0.158524]
    for client, state in fed.client_models(tmp_path / "end.ckpt").items():
        module.load_state_dict(state)
        assert module().flatten().tolist() == pytest.approx(expected[client], abs=1e-6)
