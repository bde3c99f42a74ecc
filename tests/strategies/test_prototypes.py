"""Prototype methods against their equations."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from class_equations import cross_entropy, gradient_of, network, prototypes_of, server_random
from federations import FastClassifier, samples, silent_trainer
from lightning.pytorch.callbacks import LambdaCallback
from single_fit import check_fit
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed.data import FederatedDataset
from lightning_fed.federation.plan.participation import Participation
from lightning_fed.strategies.distillation.fedproto import FedProtoStrategy
from lightning_fed.strategies.distillation.fedsa import FedSAStrategy
from lightning_fed.strategies.distillation.prototypes import margin_of
from lightning_fed.testing.problem import CLASSES, FEATURES, HIDDEN


def nearest_prototype(problem, model, G):
    weight = np.array([G.get(label, np.zeros(HIDDEN)) for label in range(CLASSES)])
    bias = [-G[label] @ G[label] if label in G else -1e4 for label in range(CLASSES)]
    return replace(model, weights=np.concatenate([model.weights[~problem.head], 2 * weight.ravel(), bias]))


def fedproto(problem, lam=0.7):
    def gradient(w, minibatch):
        a, labels = problem.normalized(minibatch[0]), minibatch[1]
        h = np.tanh(a @ w[: HIDDEN * FEATURES].reshape(HIDDEN, FEATURES).T + w[HIDDEN * FEATURES :][:HIDDEN])
        pull = np.array([row - G.get(label, row) for row, label in zip(h, labels)])
        back = lam * 2 * pull / h.size * (1 - h**2)
        of_body = np.concatenate([(back.T @ a).ravel(), back.sum(axis=0), np.zeros(problem.head.sum())])
        return problem.gradient(w, (a, labels)) + of_body

    y, G, seen = [problem.initial] * problem.num_clients, {}, {"main": [], "evaluated": []}
    for round in range(problem.rounds):
        y = [problem.train(model, i, round, gradient=gradient) for i, model in enumerate(y)]
        sent = [prototypes_of(problem, y[i], i) for i in problem.cohort(round)]
        G |= {c: np.mean([U[c] for U in sent if c in U], axis=0) for c in set().union(*sent)}
        seen["main"].append(y)
        seen["evaluated"].append([nearest_prototype(problem, model, G) for model in y])
    return seen


def classes_of(problem, clients):
    return [set(problem.samples(i)[1]) for i in clients]


def prototype_bytes(problem, round):
    known = set().union(*(held for r in range(round) for held in classes_of(problem, problem.cohort(r))))
    return 8 * HIDDEN * sum(len(known) + len(held) for held in classes_of(problem, problem.cohort(round)))


def test_fedproto(check_algorithm):
    check_algorithm(partial(FedProtoStrategy, lam=0.7), fedproto, prototype_bytes)


def test_fedproto_may_predict_with_the_trained_heads():
    check_fit(FedProtoStrategy, lambda problem: {"evaluated": fedproto(problem)["main"]}, lam=0.7, predict_with="head")


class InTurn(Participation):
    def cohort(self, round, num_clients, seed):
        return np.array([round % num_clients])

    def validate(self, num_clients):
        pass


def test_fedproto_keeps_the_prototype_of_a_class_that_nobody_sends():
    """Client 0 sends classes 0 and 1 in the first round, and client 1 classes 1 and 2 in the second."""
    labels = torch.tensor([0, 0, 1, 1, 1, 1, 2, 2])
    data = FederatedDataset(TensorDataset(samples(8).tensors[0], labels), [range(4), range(4, 8)])
    strategy, rounds = FedProtoStrategy(num_clients=2, participation=InTurn()), []
    record = LambdaCallback(on_train_epoch_end=lambda *_: rounds.append((strategy.G.clone(), strategy.known.tolist())))
    silent_trainer(strategy, max_epochs=2, callbacks=[record]).fit(FastClassifier(norm=False), DataLoader(data, 4))
    (first, known_first), (second, known_second) = rounds
    assert known_first == [1, 1, 0, 0] and known_second == [1, 1, 1, 0]
    assert first[0].any() and torch.equal(second[0], first[0])
    assert not torch.equal(second[1], first[1]) and second[2].any() and not second[3].any()


def gap(points):
    return np.mean([sorted(np.linalg.norm(a - b) for b in points)[1] for a in points]) if len(points) > 1 else 0.0


def fedsa(problem):
    def loss(i, w, inputs, labels):
        h, logits, V, c = network(w, problem.normalized(inputs))
        anchors = torch.from_numpy(A)
        distances = (h[:, None] - anchors).norm(dim=2) + max(gap(A), gaps[i]) * torch.eye(CLASSES).double()[labels]
        terms = 0.7 * ((h - anchors[labels]) ** 2).mean() + 0.5 * cross_entropy(-distances, labels)
        return cross_entropy(logits, labels) + terms + 0.3 * cross_entropy(anchors @ V.T + c, np.arange(CLASSES))

    A, gaps = np.maximum(server_random().normal(size=(CLASSES, HIDDEN)), 0), np.zeros(problem.num_clients)
    y, G, seen = [problem.initial] * problem.num_clients, {}, {"main": [], "evaluated": [], "A": []}
    for round in range(problem.rounds):
        y = [problem.train(model, i, round, gradient=gradient_of(partial(loss, i))) for i, model in enumerate(y)]
        sent = [prototypes_of(problem, y[i], i) for i in problem.cohort(round)]
        gaps[problem.cohort(round)] = [gap([*U.values()]) for U in sent]
        new = {c: np.mean([U[c] for U in sent if c in U], axis=0) for c in set().union(*sent)}
        A, G = np.array([0.2 * a + 0.8 * new.get(c, a) for c, a in enumerate(A)]), G | new
        for name, value in zip(seen, (y, [nearest_prototype(problem, model, G) for model in y], A)):
            seen[name].append(value)
    return seen


def anchor_bytes(problem, round):
    return 8 * HIDDEN * sum(CLASSES + len(held) for held in classes_of(problem, problem.cohort(round)))


def test_fedsa(check_algorithm):
    check_algorithm(
        partial(FedSAStrategy, lam=0.7, contrast=0.5, calibration=0.3, anchor_decay=0.2), fedsa, anchor_bytes
    )


def test_fedsa_keeps_the_anchor_of_a_class_that_nobody_sends():
    """Client 0 sends classes 0 and 1 in the first round, and client 1 classes 1 and 2 in the second."""
    labels = torch.tensor([0, 0, 1, 1, 1, 1, 2, 2])
    data = FederatedDataset(TensorDataset(samples(8).tensors[0], labels), [range(4), range(4, 8)])
    strategy, anchors = FedSAStrategy(anchor_decay=0.5, num_clients=2, participation=InTurn()), []
    record = LambdaCallback(on_train_epoch_end=lambda *_: anchors.append(strategy.A.clone()))
    silent_trainer(strategy, max_epochs=2, callbacks=[record]).fit(FastClassifier(norm=False), DataLoader(data, 4))
    assert (anchors[0] != anchors[1]).any(dim=1).tolist() == [False, True, True, False]


def test_fedsa_loss_of_one_sample():
    strategy, head = FedSAStrategy(lam=10.0), nn.Linear(2, 3, bias=False)
    strategy.head.find(nn.Sequential(nn.Linear(2, 2), head))
    head.weight.data = torch.tensor([[1, 0], [0, 1], [0.5, 0.5]])
    h, y, A = torch.tensor([[1, 0.5]]), torch.tensor([0]), torch.tensor([[1.0, 0], [0, 1], [1, 2]])
    margins = margin_of(A), margin_of(torch.tensor([[1, 0.2], [0.2, 1.4]])), margin_of(h)
    assert margins == pytest.approx([1.414214, 1.442221, 0], abs=1e-6)
    loss = strategy.run_training_step(lambda: cross_entropy(head(h), y), (h, y), {"A": A, "margin": margins[1]})
    assert loss.item() == pytest.approx(4.542400, abs=1e-5)
