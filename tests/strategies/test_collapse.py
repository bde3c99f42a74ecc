"""FedETF, CCVR, GGEUR and FedLoGe against their equations."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from class_equations import (
    averaged,
    counts,
    cross_entropy,
    gradient_of,
    model_bytes,
    network,
    prototypes_of,
    server_random,
    step_randoms,
)
from single_fit import check_fit

from lightning_fed import CCVRStrategy, FedETFStrategy, FedLoGeStrategy, GGEURStrategy
from lightning_fed.strategies.collapse.domains import draw_means
from lightning_fed.strategies.collapse.moments import ClassSums
from lightning_fed.strategies.collapse.sparse_etf import sparse_etf
from lightning_fed.testing.problem import CLASSES, HIDDEN, LAYERS

P = sum(LAYERS)


def head_of(weights, start=LAYERS[0]):
    W, b = np.split(weights[start:][: LAYERS[1]], [CLASSES * HIDDEN])
    return W.reshape(CLASSES, HIDDEN), b


def with_head(model, W, b):
    return replace(model, weights=np.concatenate([model.weights[: LAYERS[0]], W.ravel(), b, model.weights[P:]]))


def fedetf(problem):
    def loss(prior, w, inputs, labels):
        p = network(w, problem.normalized(inputs))[1]
        E, s = w[P:-1].view(CLASSES, CLASSES), w[-1]
        return cross_entropy(s * (p / p.norm(dim=1, keepdim=True)) @ E.T + torch.as_tensor(prior), labels)

    def train(model, i, round, phase, trains):
        prior = np.log(np.maximum(counts(problem, i), 1)) if phase < 2 else 0.0
        return problem.train(model, i, round, phase, gradient=gradient_of(partial(loss, prior)), trains=trains)

    def folded(model):
        E = model.weights[-1] * model.weights[P:-1].reshape(CLASSES, CLASSES)
        return with_head(model, *(E @ part for part in head_of(model.weights)))

    start = np.concatenate([problem.start, 1.5**0.5 * (np.eye(3) - 1 / 3).ravel(), [2.0]])
    x, prototypes = replace(problem.initial, weights=start), np.isin(np.arange(len(start)), range(P, len(start) - 1))
    y, v, seen = [x] * problem.num_clients, [x] * problem.num_clients, {"global": [], "personal": [], "evaluated": []}
    for round in range(problem.rounds):
        S, is_last = problem.cohort(round, 0), round == problem.rounds - 1
        for i in S:
            y[i] = train(y[i].receive(x), i, round, 0, ~prototypes)
        x = problem.average([y[i] for i in S], problem.weights(S))
        if is_last:
            v = [x] * len(v)
            for phase, trains in enumerate([~prototypes, *[prototypes, problem.head] * 2], start=1):
                v = [train(replace(model, velocity=0.0), i, round, phase, trains) for i, model in enumerate(v)]
        for name, value in zip(seen, (x, v, [folded(model if is_last else x) for model in v])):
            seen[name].append(value)
    return seen


def test_fedetf(check_algorithm):
    def with_scale(problem, round):
        return 2 * len(problem.cohort(round, 0)) * (model_bytes(problem) + 8)

    check_algorithm(partial(FedETFStrategy, scale=2.0, alternations=2), fedetf, with_scale)


def class_features(problem, model):
    inputs, labels = map(np.concatenate, zip(*map(problem.samples, range(problem.num_clients))))
    return [problem.outputs(model, inputs)[0][labels == c] for c in range(CLASSES)]


def root_of_covariance(features, ddof):
    _, singular, Vt = np.linalg.svd(features - features.mean(axis=0), full_matrices=False)
    return Vt.T * singular @ Vt / np.sqrt(len(features) - ddof)


def calibrated(problem, x, random):
    noise = random.normal(size=(CLASSES, 50, HIDDEN))
    h = np.concatenate(
        [f.mean(axis=0) + e @ root_of_covariance(f, 1) for f, e in zip(class_features(problem, x), noise)]
    )
    (W, b), targets = head_of(x.weights), np.repeat(np.eye(CLASSES), 50, axis=0)
    for _ in range(3):
        for batch in np.split(random.permutation(len(h)), [128]):
            odds = np.exp(h[batch] @ W.T + b)
            error = (odds / odds.sum(axis=1, keepdims=True) - targets[batch]) / len(batch)
            W, b = W - 0.2 * error.T @ h[batch], b - 0.2 * error.sum(axis=0)
    return with_head(x, W, b)


def ccvr(problem):
    x, y, seen = problem.initial, [problem.initial] * problem.num_clients, []
    for round in range(problem.rounds):
        x = averaged(problem, x, y, round)
        seen.append(calibrated(problem, x, server_random(round)) if round in (1, 3, 4) else x)
    return {"global": seen}


def held_classes(problem):
    return sum(np.count_nonzero(counts(problem, i)) for i in range(problem.num_clients))


MOMENTS, COVARIANCE = 8 * (1 + HIDDEN + HIDDEN * (HIDDEN + 1) // 2), 8 * HIDDEN * (HIDDEN + 1) // 2


def test_ccvr(check_algorithm):
    def sent(problem, round):
        calibration = problem.num_clients * model_bytes(problem) + held_classes(problem) * MOMENTS
        return 2 * len(problem.cohort(round)) * model_bytes(problem) + (round in (1, 3, 4)) * calibration

    make = partial(CCVRStrategy, draws=50, calibration_epochs=3, calibration_lr=0.2, calibrate_every=2)
    check_algorithm(make, ccvr, sent)


def test_pooled_moments():
    sums = ClassSums(torch.zeros(3, 3, 3, dtype=torch.float64))
    sums.add(torch.tensor([[0.0, 0], [2, 0], [1, 3], [7, 5]]), torch.tensor([0, 0, 0, 1]))
    sums.add(torch.tensor([[4.0, 1], [6, 3]]), torch.tensor([0, 0]))
    np.testing.assert_allclose(sums.means, [[2.6, 1.4], [7, 5], [0, 0]])
    for unbiased, covariance in ((True, [[5.8, 1.7], [1.7, 2.3]]), (False, [[4.64, 1.36], [1.36, 1.84]])):
        roots = sums.roots(unbiased=unbiased)
        np.testing.assert_allclose(roots[0] @ roots[0], covariance, atol=1e-12)
        assert not roots[1:].any()  # one sample, and none


def ggeur(problem, cross_domain):
    def other_domains(i, random, offsets, V, b):
        losses = []
        for c, uniform in enumerate(random.random((CLASSES, 2))):
            if others := [U[c] for j, U in enumerate(means) if j != i and c in U]:
                centers = torch.from_numpy(np.array([others[int(u * len(others))] for u in uniform]))
                losses.append(cross_entropy((centers + offsets[c]) @ V.T + b, [c, c]))
        return sum(losses) / len(losses)

    def loss(i, randoms, w, inputs, labels):
        h, logits, V, c = network(w, problem.normalized(inputs))
        n, random = counts(problem, i), next(randoms)
        offsets = torch.from_numpy(random.normal(size=(CLASSES, 2, HIDDEN)) @ roots)
        balance = n.sum() / np.count_nonzero(n) / n[labels]
        generated = [cross_entropy((h.detach() + offsets[labels, r]) @ V.T + c, labels, balance) for r in range(2)]
        terms = 0.7 * sum(generated) / 2 + cross_domain * other_domains(i, random, offsets, V, c)
        return cross_entropy(logits, labels) + terms

    x, y, seen = problem.initial, [problem.initial] * problem.num_clients, []
    for round in range(problem.rounds):
        if round % 2 == 0:
            roots = np.array([root_of_covariance(features, 0) for features in class_features(problem, x)])
            means = [prototypes_of(problem, x, i) for i in range(problem.num_clients)]
        x = averaged(problem, x, y, round, lambda i, r=round: partial(loss, i, step_randoms(r, i)))
        seen.append(x)
    return {"global": seen}


@pytest.mark.parametrize("cross_domain", [0.0, 0.4])
def test_ggeur(cross_domain, check_algorithm):
    def sent(problem, round):
        S, N, held = len(problem.cohort(round)), problem.num_clients, held_classes(problem)
        down = N * CLASSES * COVARIANCE + (N - 1) * held * 8 * HIDDEN if cross_domain else held * COVARIANCE
        refresh = (N - S) * model_bytes(problem) + held * MOMENTS + down
        return 2 * S * model_bytes(problem) + (round % 2 == 0) * refresh

    make = partial(GGEURStrategy, lam=0.7, cross_domain=cross_domain, draws=2, refresh_every=2)
    check_algorithm(make, partial(ggeur, cross_domain=cross_domain), sent)


def test_ggeur_draws_only_the_means_of_other_holders():
    means = torch.arange(12, dtype=torch.float64).view(3, 4, 1)
    held = torch.tensor([[1, 0, 0, 0], [1, 1, 0, 0], [1, 0, 0, 1]], dtype=torch.float64)
    drawn, weights = draw_means(means, held, 1, 50, np.random.default_rng(0))
    assert weights.tolist() == [0.5, 0, 0, 0.5]  # class 1 is only the client's own, and nobody holds class 2
    assert drawn[0].unique().tolist() == [0, 8] and drawn[3].unique().tolist() == [11]
    assert not draw_means(means[:1], held[:1], 0, 2, np.random.default_rng(0))[1].any()


FIXED = torch.tensor([[0.6, 0, 0.8, 0], [0, 1, 0, 0], [-0.8, 0, 0, 0.6]], dtype=torch.float64)


def fedloge(problem, mask_absent=True, new_clients=0):
    def loss(w, inputs, labels):
        h, _, V, c = network(w, problem.normalized(inputs))
        L, bias = w[P:-CLASSES].view(CLASSES, HIDDEN), w[-CLASSES:]
        heads = 0.5 * h @ FIXED.T, h.detach() @ V.T + c, h.detach() @ L.T + bias
        return sum(cross_entropy(logits, labels) for logits in heads)

    def local(model, i):
        (W, b), (L, bias) = head_of(model.weights), head_of(model.weights, P)
        absent = (counts(problem, i) == 0) & (i in trained) & mask_absent
        return with_head(model, W * np.linalg.norm(L, axis=1)[:, None] + W, np.where(absent, -1e4, b + bias))

    x, y, trained = problem.initial, [problem.initial] * problem.num_clients, set()
    shared, seen = np.arange(len(x.weights)) < P, {"global": [], "evaluated": []}
    train = partial(problem.train, gradient=gradient_of(loss))
    for round in range(problem.rounds):
        S = problem.cohort(round, 0)
        for i in S:
            y[i] = train(y[i].receive(x, shared), i, round)
        x = problem.average([y[i] for i in S], problem.weights(S))
        for i in problem.cohort(round, 1):
            y[i] = train(problem.initial.receive(x, shared), i, round, 1, trains=~shared)
        trained |= {*problem.cohort(round)}
        W, b = head_of(x.weights)
        n = len(y) - new_clients
        mean = problem.average(y[:n], np.full(n, 1 / n)).receive(x, shared)
        seen["global"].append(with_head(mean, 1.7 * W / np.linalg.norm(W, axis=1)[:, None], b))
        seen["evaluated"].append([local(model.receive(x, shared), i) for i, model in enumerate(y)])
    return seen


def test_fedloge(monkeypatch, check_algorithm):
    monkeypatch.setattr("lightning_fed.strategies.collapse.fedloge.sparse_etf", lambda *_: FIXED)
    make = partial(FedLoGeStrategy, norm=0.5, new_clients=1, personalize_every=2)
    equations = partial(fedloge, new_clients=1)
    check_algorithm(make, equations, lambda problem, round: 2 * len(problem.cohort(round, 0)) * model_bytes(problem))


def test_fedloge_may_predict_absent_classes(monkeypatch):
    monkeypatch.setattr(
        "lightning_fed.strategies.collapse.fedloge.sparse_etf", lambda K, d, zeros, _: {0.3: FIXED}[zeros]
    )
    options = {"norm": 0.5, "sparsity": 0.3, "mask_absent": False, "new_clients": 1}
    check_fit(partial(FedLoGeStrategy, **options), partial(fedloge, mask_absent=False, new_clients=1))


@pytest.mark.parametrize(("K", "d", "sparsity"), [(10, 64, 0.6), (10, 64, 0.0), (2, 8, 0.6)])
def test_the_sparse_classifier_is_nearly_a_simplex(K, d, sparsity):
    M = sparse_etf(K, d, sparsity, np.random.default_rng(0)).numpy()
    assert ((M == 0).sum(axis=1) == int(sparsity * d)).all()
    np.testing.assert_allclose(np.linalg.norm(M, axis=1), 1)
    assert (M @ M.T - 2 * np.eye(K)).max() < (-1 / (K - 1) + 0.01 if K > 2 else 1e-9)


def test_the_sparse_classifier_may_have_more_classes_than_features():
    M = sparse_etf(12, 6, 0.6, np.random.default_rng(0)).numpy()
    assert (M @ M.T - 2 * np.eye(12)).max() < 0.5
