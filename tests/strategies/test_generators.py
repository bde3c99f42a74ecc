"""FedGen and FedFTG against their equations."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from class_equations import (
    averaged,
    counts,
    cross_entropy,
    gradient,
    model_bytes,
    network,
    server_random,
    step_randoms,
)

from lightning_fed import FedFTGStrategy, FedGenStrategy
from lightning_fed.strategies.distillation.generator import diversity_loss
from lightning_fed.strategies.distillation.teachers import classification_loss, disagreement, ensemble
from lightning_fed.testing.problem import CLASSES, FEATURES, HIDDEN, SHIFT

FIRST = 256 * (32 + CLASSES)


def first_generator(outputs):
    random = server_random()
    return np.append(random.uniform(-1, 1, FIRST) / np.sqrt(32 + CLASSES), random.uniform(-1, 1, outputs * 257) / 16)


def g(theta, noise, labels):
    theta = torch.as_tensor(theta)
    a = torch.from_numpy(np.hstack([noise, np.eye(CLASSES)[labels]])) @ theta[:FIRST].view(256, -1).T
    a = ((a - a.mean(dim=1, keepdim=True)) / (a.var(dim=1, keepdim=True, correction=0) + 1e-5).sqrt()).clamp(min=0)
    return torch.cat([a, torch.ones(len(a), 1)], dim=1) @ theta[FIRST:].view(-1, 257).T


def diversity(noise, samples):
    of_noise = torch.from_numpy(((noise[:, None] - noise) ** 2).mean(axis=2))
    return torch.exp(-(of_noise * (samples[:, None] - samples).abs().mean(dim=2)).mean())


class Adam:
    def __init__(self, lr, decay=0.0):
        self.lr, self.decay, self.m, self.v, self.t = lr, decay, 0, 0, 0

    def step(self, loss, w):
        d = gradient(loss, w) + self.decay * w
        self.m, self.v, self.t = 0.9 * self.m + 0.1 * d, 0.999 * self.v + 0.001 * d**2, self.t + 1
        return w - self.lr * self.m / (1 - 0.9**self.t) / (np.sqrt(self.v / (1 - 0.999**self.t)) + 1e-8)


def fedgen(problem):
    def client_loss(randoms, w, inputs, labels):
        _, logits, V, c = network(w, problem.normalized(inputs))
        if not known:
            return cross_entropy(logits, labels)
        random = next(randoms)
        drawn = random.choice(sorted(known), 32)
        noise = random.random((CLASSES + 32, 32))
        q = (g(theta, noise[labels], labels) @ V.T + c).softmax(dim=1).detach()
        kl = (torch.from_numpy(np.isin(labels, [*known])) * (q * (q / logits.softmax(dim=1)).log()).sum(dim=1)).mean()
        generated = cross_entropy(g(theta, noise[CLASSES:], drawn) @ V.T + c, drawn)
        return cross_entropy(logits, labels) + 0.98**round * (0.7 * generated + 0.4 * kl)

    def server_loss(labels, noise, theta):
        h, total = g(theta, noise, labels), 0
        for i, weights in zip(S, (1 + n) / (1 + n).sum(axis=0)):
            V, c = network(torch.from_numpy(y[i].weights), np.zeros(FEATURES))[2:]
            total = total + cross_entropy(h @ V.T + c, labels, weights[labels])
        return total + diversity(noise, h)

    x, y, seen = problem.initial, [problem.initial] * problem.num_clients, []
    theta, adam, known = first_generator(HIDDEN), Adam(3e-4, 1e-2), set()
    for round in range(problem.rounds):
        x = averaged(problem, x, y, round, lambda i, r=round: partial(client_loss, step_randoms(r, i)))
        S, random = problem.cohort(round), server_random(round)
        n = np.array([counts(problem, i) for i in S])
        held = np.flatnonzero(n.sum(axis=0))
        for _ in range(2):
            theta = adam.step(partial(server_loss, random.choice(held, 32), random.random((32, 32))), theta)
        known |= {*held}
        seen.append(x)
    return {"global": seen}


def with_counts(problem, round, generator=0):
    return len(problem.cohort(round)) * (2 * model_bytes(problem) + 8 * CLASSES + (round > 0) * generator)


def test_fedgen(check_algorithm):
    make = partial(FedGenStrategy, alpha=0.7, beta=0.4, generator_steps=2)
    check_algorithm(make, fedgen, partial(with_counts, generator=first_generator(HIDDEN).nbytes))


def fedftg(problem):
    def logits(model, v, w=None):
        if problem.norm:
            mean, variance = torch.from_numpy(model.statistics).view(2, -1)
            v = ((v - mean) / (variance + 1e-5).sqrt())[:, :FEATURES]
        return network(torch.from_numpy(model.weights) if w is None else w, v)[1]

    def inputs(theta):
        return SHIFT * (g(theta, z, labels).tanh() + 1)

    def generator_loss(theta):
        v = inputs(theta)
        total = diversity(z, g(theta, z, labels).tanh())
        for i, weights in zip(S, alpha):
            t, weights = logits(y[i], v), weights[labels]
            distances = (logits(x, v) - t.detach()).abs()
            total = total + cross_entropy(t, labels, weights) - (weights[:, None] * distances).mean()
        return total

    def student_loss(w):
        v = inputs(theta)
        target = sum(weights[labels, None] * logits(y[i], v).softmax(dim=1) for i, weights in zip(S, alpha))
        return -(target * logits(x, v, w).log_softmax(dim=1)).sum(dim=1).mean()

    x, y, seen = problem.initial, [problem.initial] * problem.num_clients, {"global": [], "theta": []}
    theta = first_generator(FEATURES + problem.norm)
    for round in range(problem.rounds):
        x = averaged(problem, x, y, round)
        S, random, adam = problem.cohort(round), server_random(round), Adam(0.002)
        n = np.array([counts(problem, i) for i in S])
        alpha = torch.from_numpy(n / np.maximum(n.sum(axis=0), 1))
        for _ in range(2):
            labels, z = random.choice(CLASSES, 50, p=n.sum(axis=0) / n.sum()), random.normal(size=(50, 32))
            theta = adam.step(generator_loss, theta)
            for _ in range(5):
                x = replace(x, weights=x.weights - 0.05 * gradient(student_loss, x.weights))
        seen["global"].append(x)
        seen["theta"].append(theta)
    return seen


def test_fedftg(check_algorithm):
    make = partial(FedFTGStrategy, iterations=2, distill_lr=0.05, generator_lr=0.002, input_range=(0, 2 * SHIFT))
    check_algorithm(make, fedftg, with_counts)


def test_losses_of_two_teachers():
    t, s = torch.tensor([[[2.0, 0], [1, 0]], [[0, 1], [0, 3]]]), torch.tensor([[0.5, 0], [0.2, 0.1]])
    y, n = torch.tensor([0, 1]), torch.tensor([[5.0, 0], [1, 4]])
    alpha = n / n.sum(dim=0)
    assert classification_loss(t, y, (n + 1) / (n + 1).sum(dim=0)) == pytest.approx(0.341439, abs=1e-6)
    assert classification_loss(t, y, alpha) == pytest.approx(0.052887 + 0.133732, abs=1e-6)
    assert disagreement(s, t, alpha[:, y]) == pytest.approx(0.3125 + 0.8375)
    np.testing.assert_allclose(ensemble(t, alpha[:, y]), [[0.778821, 0.221179], [0.047426, 0.952574]], atol=1e-6)
    noise, samples = torch.tensor([[0.2, 0.4], [0.6, 0.8]]), torch.tensor([[1.0, 0], [0, 2]])
    assert diversity_loss(noise, samples) == pytest.approx(0.886920, abs=1e-6)
