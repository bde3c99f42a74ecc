"""pFedMe, HyperFL, pFedGate and FedIns against their equations, with the clients' personal models."""

from dataclasses import replace
from functools import partial

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import silent_trainer
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import FedInsStrategy, HyperFLStrategy, PFedGateStrategy, PFedMeStrategy
from lightning_fed.data import FederatedDataset
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.strategies.personalized.gates import Blocks, select
from lightning_fed.strategies.personalized.hypernetwork import Hypernetwork, generate
from lightning_fed.strategies.personalized.instance_pool import InstancePool
from lightning_fed.testing.check import SEED
from lightning_fed.testing.problem import SHIFT, ReferenceModel, batch_statistics

NEW = {"new_clients": 1, "personalize_every": 2}
BODY, P = 16, 31  # parameters of the problem's first layer, and of both


def both_ways(size):
    return lambda problem, round: 2 * len(problem.cohort(round, 0)) * (8 * size + problem.statistics_bytes)


def parts_of(vector, shapes):
    parts = np.split(vector, np.cumsum([np.prod(shape) for shape in shapes])[:-1])
    return [part.reshape(shape) for part, shape in zip(parts, shapes)]


def pfedme(problem, lam=2.0, K=2, lr=0.2, beta=1.5):
    N, x, seen = problem.num_clients, problem.initial, {"global": [], "evaluated": []}
    w, theta = [x] * N, [x.weights] * N

    def train(model, i, round, phase):
        def envelope(y, minibatch):
            for _ in range(K):
                g = problem.gradient(theta[i], (problem.normalized(minibatch[0]), minibatch[1]))
                theta[i] = theta[i] - lr * (g + lam * (theta[i] - y))
            return lam * (y - theta[i])

        theta[i] = model.weights
        w[i] = problem.train(model, i, round, phase, gradient=envelope)

    for round in range(problem.rounds):
        S = problem.cohort(round, 0)
        for i in S:
            train(w[i].receive(x), i, round, 0)
        mean = problem.average([w[i] for i in S], problem.weights(S))
        x = replace(mean, weights=(1 - beta) * x.weights + beta * mean.weights)
        for i in problem.cohort(round, 1):
            train(x, i, round, 1)
        seen["global"].append(x)
        seen["evaluated"].append([replace(model, weights=personal) for model, personal in zip(w, theta)])
    return seen


def hyperfl(problem):
    shapes = [(BODY,), (P - BODY,), (3, 2), (3,), (BODY, 3), (BODY,), (2,)]  # body, head, W1, b1, W2, b2, v
    index = np.arange(len(problem.initial.weights))
    v = index >= len(index) - 2
    phi = (index >= P) & ~v

    def generated(weights):
        _, _, W1, b1, W2, b2, embedding = parts_of(weights, shapes)
        return np.concatenate([W2 @ np.maximum(W1 @ embedding + b1, 0) + b2, weights[BODY:]])

    def gradient(weights, minibatch):
        _, _, W1, b1, W2, _, embedding = parts_of(weights, shapes)
        g = problem.gradient(generated(weights)[:P], (problem.normalized(minibatch[0]), minibatch[1]))
        hidden = np.maximum(W1 @ embedding + b1, 0)
        back = W2.T @ g[:BODY] * (hidden > 0)
        parts = (
            0 * g[:BODY],
            g[BODY:],
            np.outer(back, embedding),
            back,
            np.outer(g[:BODY], hidden),
            g[:BODY],
            W1.T @ back,
        )
        return np.concatenate([part.ravel() for part in parts])

    np.testing.assert_allclose(generated(problem.initial.weights)[:P], problem.start, rtol=0, atol=1e-14)
    x, y, seen = problem.initial, [problem.initial] * problem.num_clients, []
    for round in range(problem.rounds):
        S, train = problem.cohort(round, 0), partial(problem.train, round=round, gradient=gradient)
        for i in S:
            y[i] = train(train(y[i].receive(x, phi), i, trains=problem.head), i, phase=1, trains=phi | v)
        x = problem.average([y[i] for i in S], problem.weights(S))
        for i in problem.cohort(round, 2):
            y[i] = train(problem.initial.receive(x, phi), i, phase=2, trains=problem.head | v)
        seen.append([replace(model, weights=generated(model.weights)) for model in (m.receive(x, phi) for m in y)])
    return {"evaluated": seen}


SIZES = np.array([4, 4, 4, 2, 2, 4, 4, 4, 1, 1, 1])  # tensors of 12, 4, 12 and 3 elements in up to three blocks
OPTIONAL = [1, 2, 4, 6, 7, 9, 10]
CAPACITY = round(20 * (0.8 - 1 / 3))


def kept_blocks(gate):
    kept, room = np.ones(len(SIZES)), CAPACITY
    for block in sorted(OPTIONAL, key=lambda block: (-round(10 * max(gate[block], 1 / 3)), SIZES[block])):
        kept[block] = SIZES[block] <= room
        room -= SIZES[block] * kept[block]
    return kept


def pfedgate(problem, uploads):
    def gates(weights, inputs):
        inputs = np.pad(inputs, ((0, 0), (0, 1))) + SHIFT if problem.norm else inputs
        a = (inputs[:, :-1] + inputs[:, 1:]) / 2 if problem.norm else inputs  # four inputs are pooled to three
        a = (a - a.mean(axis=1, keepdims=True)) / np.sqrt(3 * (a.var(axis=1, keepdims=True) + 1e-5))
        W, b = parts_of(weights[P:], [(3, len(SIZES)), (len(SIZES),)])
        return a, 1 / (1 + np.exp(-a @ W - b))

    def gradient(weights, minibatch):
        a, each = gates(weights, minibatch[0])
        gate = each.mean(axis=0)
        factors = np.repeat(gate * kept_blocks(gate), SIZES)
        g = problem.gradient(factors * weights[:P], (problem.normalized(minibatch[0]), minibatch[1]))
        of_gate = np.add.reduceat(g * weights[:P], np.cumsum(SIZES) - SIZES) * (kept_blocks(gate) + gate)
        of_logits = 30 * of_gate * each * (1 - each) / len(a)
        return np.concatenate([factors * g, (a.T @ of_logits).ravel(), of_logits.sum(axis=0)])

    def train(model, i, round, phase, trains):
        y[i] = problem.train(model, i, round, phase, gradient=gradient, trains=trains)
        mean[i] = gates(y[i].weights, problem.samples(i)[0])[1].mean(axis=0)

    def sparse(model, gate):
        factors = np.repeat(gate * kept_blocks(gate), SIZES)
        return replace(model, weights=np.concatenate([factors * model.weights[:P], model.weights[P:]]))

    N, x, seen = problem.num_clients, problem.initial, []
    y, mean, shared = [x] * N, [np.full(len(SIZES), 1 / (1 + np.exp(-2)))] * N, np.arange(len(x.weights)) < P
    for round in range(problem.rounds):
        S = problem.cohort(round, 0)
        for i in S:
            train(y[i].receive(x, shared), i, round, 0, True)
        masks = np.array([np.repeat(kept_blocks(mean[i]), SIZES) for i in S])
        shares, weights = problem.weights(S)[:, None] * masks, x.weights.copy()
        total = (shares * [y[i].weights[:P] for i in S]).sum(axis=0)
        np.divide(total, shares.sum(axis=0), out=weights[:P], where=masks.any(axis=0))
        x = replace(problem.average([y[i] for i in S], problem.weights(S)), weights=weights)
        for i in problem.cohort(round, 1):
            train(problem.initial.receive(x, shared), i, round, 1, ~shared)
        uploads[round] = masks
        seen.append([sparse(model.receive(x, shared), gate) for model, gate in zip(y, mean)])
    return {"evaluated": seen}


def fedins(problem, M=4, k=2, key_weight=0.3):
    U, b, V, c = map(torch.tensor, parts_of(problem.start, [(4, 3), (4,), (3, 4), (3,)]))
    layers = 2 if problem.norm else 1
    draw = torch.Generator().manual_seed(derive_seed(Stream.MODEL, SEED))
    keys, *sets = (mean + 0.02 * torch.randn(M, 4, generator=draw) for mean in [0, *[1] * layers, *[0] * layers])
    start = [keys.double(), V.expand(M, 3, 4), c.expand(M, 3), *(each.double() for each in sets)]

    def gradient(weights, statistics, inputs, labels):
        pool = [torch.tensor(part, requires_grad=True) for part in parts_of(weights, [each.shape for each in start])]
        queries = torch.tanh(torch.tensor(problem.normalized(inputs, statistics)) @ U.T + b)
        loss = 0
        for a, query, label in zip(torch.tensor(problem.normalized(inputs)), queries, labels):
            cosines, nearest = (pool[0] @ query / pool[0].norm(dim=1) / query.norm()).topk(k)
            head, bias, *chosen = (each[nearest].mean(dim=0) for each in pool[1:])
            scales, shifts = chosen[:layers], chosen[layers:]
            a = a * scales[0][:3] + shifts[0][:3] if problem.norm else a
            logits = head @ torch.tanh((U @ a + b) * scales[-1] + shifts[-1]) + bias
            loss = loss - logits.log_softmax(0)[label] + key_weight * (1 - cosines.sum())
        return np.concatenate([g.flatten() for g in torch.autograd.grad(loss / len(labels), pool)])

    x = ReferenceModel(np.concatenate([each.flatten() for each in start]), problem.initial.statistics)
    y, seen = [x] * problem.num_clients, []
    for round in range(problem.rounds):
        S = problem.cohort(round)
        for i in S:
            w, statistics, velocity = x.weights, x.statistics, y[i].velocity
            for inputs, labels in problem.minibatches(i, round):
                velocity = problem.momentum * velocity + gradient(w, statistics, inputs, labels)
                w = w - problem.rates[-1] * velocity
                statistics = 0.9 * statistics + 0.1 * batch_statistics(inputs) if problem.norm else statistics
            y[i] = ReferenceModel(w, statistics, velocity)
        seen.append(x := problem.average([y[i] for i in S], problem.weights(S)))
    return {"global": seen, "evaluated": [[model] * problem.num_clients for model in seen]}


def test_pfedme(check_algorithm):
    make = partial(PFedMeStrategy, lam=2.0, inner_steps=2, personal_lr=0.2, server_lr=1.5, **NEW)
    check_algorithm(make, pfedme, both_ways(P))


def test_hyperfl(check_algorithm):
    make = partial(HyperFLStrategy, embedding_dim=2, hidden_dim=3, **NEW)
    check_algorithm(make, hyperfl, both_ways((3 + 1) * BODY + 3 * (2 + 1)))


def test_pfedgate(check_algorithm):
    uploads = {}

    def sent(problem, round):
        return 8 * int(uploads[round].sum()) + len(uploads[round]) * (8 * P + 2 * problem.statistics_bytes)

    make = partial(PFedGateStrategy, density=0.8, splits=3, gate_features=3, gate_gain=30.0, **NEW)
    check_algorithm(make, partial(pfedgate, uploads=uploads), sent)
    assert len(np.unique(np.concatenate([*uploads.values()]), axis=0)) > 1, "all clients have kept the same blocks"


def test_fedins(check_algorithm):
    def sent(problem, round):
        return both_ways(4 * (4 + 15 + 2 * (8 if problem.norm else 4)))(problem, round)

    check_algorithm(partial(FedInsStrategy, pool_size=4, top_k=2, key_weight=0.3, new_clients=1), fedins, sent)


class Quadratics(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.x = nn.Parameter(torch.zeros(2))

    def training_step(self, batch):
        a, b = batch
        return (a / 2 * (self.x - b).square().sum(dim=1)).mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def test_pfedme_on_four_quadratics():
    samples = TensorDataset(torch.tensor([1, 2, 0.5, 1]), torch.tensor([[1.0, 0], [0, 2], [-1, 1], [2, -1]]))
    strategy = PFedMeStrategy(num_clients=4, lam=2.0, personal_lr=0.1, local_steps=2, rounds_per_epoch=1)
    silent_trainer(strategy).fit(Quadratics(), DataLoader(FederatedDataset(samples, [*np.arange(4)[:, None]])))
    assert strategy.x.tolist() == pytest.approx([0.185922, 0.208424], abs=1e-6)
    assert strategy.personal_model(0).parameters.tolist() == pytest.approx([0.439635, 0.095239], abs=1e-6)


def test_the_knapsack_skips_blocks_that_do_not_fit():
    scores = torch.tensor([0.55, 0.9, 0.3, 0.8, 0.2, 0.6, 0.7, 0.4])
    kept = select(scores, [40, 40, 40, 5, 5, 25, 25, 10], [[1, 2, 4], [6]], share=0.5 - 1 / 3)
    assert kept.tolist() == [1, 0, 0, 1, 1, 1, 0, 1]


def test_the_hypernetwork_starts_at_the_initial_weights():
    weights = dict(nn.Conv2d(3, 8, 3).named_parameters())
    parameters = dict(Hypernetwork(weights, 64, 128).float().named_parameters("fed_auxiliary"))
    torch.testing.assert_close(generate(parameters, {name: each.shape for name, each in weights.items()}), weights)


@torch.no_grad()
def test_an_instance_averages_its_nearest_sets():
    pool = InstancePool(nn.Linear(2, 2), {"layer": 2}, size=4, top_k=2, seed=0)
    pool.keys.copy_(torch.tensor([[1, 0], [0, 1], [0.8, 0.6], [-1, 0]]))
    pool.scales["/layer"].copy_(torch.tensor([[1, 1], [2, 0.5], [1.2, 1.4], [0, 0]]))
    pool.shifts["/layer"].copy_(torch.tensor([[0, 0.1], [0.5, 0.5], [0.2, -0.1], [1, 1]]))
    shares, cosines = pool.choose(torch.tensor([[2.0, 1.0]]))
    scale, shift = pool.scale_and_shift("layer", shares)
    assert (torch.tensor([3, -1]) * scale + shift)[0].tolist() == pytest.approx([3.4, -1.2])
    assert float(cosines) == pytest.approx(1.878297)


@pytest.mark.parametrize(("density", "expected"), [(0.6, [1, 0, 1, 0, 1, 1, 0, 0]), (1.0, [1] * 8)])
def test_linear_and_other_layers_have_separate_budgets(density, expected):
    """Scores below the floor of 1 / 4 are ties, of which the first wins."""
    blocks = Blocks(4, density)
    blocks.cut(nn.Sequential(nn.Conv1d(2, 2, 1, bias=False), nn.Linear(2, 2, bias=False)))
    assert blocks.kept(torch.tensor([0, 0.7, 0.9, 0.8, 0, 0, 0.1, 0.2])).tolist() == expected
