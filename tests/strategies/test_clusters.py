"""Clustered strategies against their equations."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from scipy.special import log_softmax, softmax
from scipy.stats import multivariate_normal

from lightning_fed import FedEMStrategy, FedGMMStrategy, FedRCStrategy, IFCAStrategy
from lightning_fed.federation.plan.randomness import Stream, derive_seed, permutation
from lightning_fed.strategies.clusters import gaussians
from lightning_fed.testing.check import SEED
from lightning_fed.testing.problem import CLASSES, FEATURES, HIDDEN

K, G, D, RIDGE = 2, 2, 2, 0.05
OPTIONS = {"num_clusters": K, "new_clients": 1, "personalize_every": 2, "finetune_epochs": 2}
ADAPTED = (1, 3, 4)


def initial_models(problem, count=K):
    tensors = np.split(problem.start, np.cumsum([HIDDEN * FEATURES, HIDDEN, CLASSES * HIDDEN]))

    def shuffled(k):
        return np.concatenate([w[permutation(len(w), Stream.MODEL, SEED, k, j).numpy()] for j, w in enumerate(tensors)])

    return [problem.initial, *(replace(problem.initial, weights=shuffled(k)) for k in range(1, count))]


def log_p(problem, x, inputs, labels):
    of_models = [log_softmax(problem.outputs(model, inputs)[1], axis=1) for model in x]
    return np.stack([each[np.arange(len(labels)), labels] for each in of_models], axis=1)


def record(seen, x, omega, shares, **others):
    heaviest = omega.reshape(len(omega), -1, len(x)).sum(axis=1).argmax(axis=1)
    values = {
        "global": x[shares.round(4).argmax()],
        "cluster_rows": [model.weights for model in x],
        "cluster_buffers": [model.statistics for model in x],
        "omega": omega.copy(),
        "evaluated": [x[k] for k in heaviest],
    }
    for name, value in (values | others).items():
        seen.setdefault(name, []).append(value)


def model_bytes(problem):
    return problem.start.nbytes + problem.statistics_bytes


def ifca(problem, count=3):
    def choice(i):
        return np.eye(count)[log_p(problem, x, *problem.samples(i)).mean(axis=0).argmax()]

    x, y, seen = initial_models(problem, count), [problem.initial] * problem.num_clients, {}
    omega = np.full((problem.num_clients, count), 1 / count)
    for round in range(problem.rounds):
        S = problem.cohort(round)
        for i in S:
            omega[i] = choice(i)
            y[i] = problem.train(y[i].receive(x[omega[i].argmax()]), i, round)
        shares = problem.weights(S) @ omega[S]
        for k in np.flatnonzero(shares):
            members = S[omega[S, k] == 1]
            x[k] = problem.average([y[i] for i in members], problem.weights(members))
        if round in ADAPTED:
            omega = np.stack([choice(i) for i in range(problem.num_clients)])
        record(seen, x, omega, shares)
    return seen


def test_ifca(check_algorithm):
    def sent(problem, round):
        return len(problem.cohort(round)) * (4 * model_bytes(problem) + 8)

    check_algorithm(partial(IFCAStrategy, **OPTIONS | {"num_clusters": 3}), ifca, sent)


def noise(key, count):
    generator = torch.Generator().manual_seed(derive_seed(Stream.SERVER, SEED, key))
    return torch.randn(count, D, generator=generator, dtype=torch.float64).numpy()


def mixture(problem, method):
    def embed(inputs):
        return problem.outputs(problem.initial, inputs)[0] @ noise(0, HIDDEN)

    def responsibilities(i, inputs, labels):
        q = omega[i] * np.exp(log_p(problem, x, inputs, labels))[:, None]
        if method == "fedrc":
            q = q / C.T[labels][:, None]
        if method == "fedgmm":
            q = q * np.stack([multivariate_normal(*each).pdf(embed(inputs)) for each in zip(mu, sigma)], 1)[..., None]
        return q / q.sum(axis=(1, 2), keepdims=True)

    def gradient(i, k, w, minibatch):
        samples = zip(responsibilities(i, *minibatch).sum(axis=1)[:, k], problem.normalized(minibatch[0]), minibatch[1])
        return np.mean([q * problem.gradient(w, (a[None], label[None])) for q, a, label in samples], axis=0)

    N, components, seen = problem.num_clients, G if method == "fedgmm" else 1, {}
    x, y = initial_models(problem), [[problem.initial] * N for _ in range(K)]
    omega, C = np.full((N, components, K), 1 / components / K), np.full((K, CLASSES), 1 / CLASSES)
    mu, sigma = np.zeros((G, D)), np.stack([np.eye(D)] * G)
    for round in range(problem.rounds):
        S = problem.cohort(round)
        of_clients = [responsibilities(i, *problem.samples(i)) for i in S]
        for k, i in ((k, i) for k in range(K) for i in S):
            y[k][i] = problem.train(y[k][i].receive(x[k]), i, round, k, gradient=partial(gradient, i, k))
        omega[S], q = [each.mean(axis=0) for each in of_clients], np.concatenate(of_clients)
        inputs, labels = map(np.concatenate, zip(*map(problem.samples, S)))
        counts = np.maximum([q[labels == c].sum(axis=(0, 1)) for c in range(CLASSES)], 1e-8).T
        C = counts / counts.sum(axis=1, keepdims=True)
        for g, r in enumerate(q.sum(axis=2).T):
            mu[g], pooled = np.average(embed(inputs), 0, r), np.cov(embed(inputs).T, aweights=r, ddof=0)
            sigma[g] = pooled + (RIDGE * np.trace(pooled) / D + 1e-12) * np.eye(D)
            if round == 0:
                mu[g] += np.linalg.cholesky(sigma[g]) @ noise(1, G)[g] / np.linalg.norm(noise(1, G)[g])
        shares = problem.weights(S) * omega[S].sum(axis=1).T
        weights = shares if method == "fedgmm" else [problem.weights(S)] * K
        x = [problem.average([y[k][i] for i in S], p / p.sum()) for k, p in enumerate(weights)]
        if round in ADAPTED:
            omega[-1] = 1 / components / K
            for _ in range(2):
                omega[-1] = responsibilities(N - 1, *problem.samples(N - 1)).mean(axis=0)
        state = {"fedrc": {"label_shares": C}, "fedgmm": {"means": mu.copy(), "covariances": sigma.copy()}}
        record(seen, x, omega, shares.sum(axis=1), main=[*y[0]], cluster_1=[*y[1]], **state.get(method, {}))
    return seen


MIXTURES = {
    "fedem": (FedEMStrategy, K),
    "fedrc": (FedRCStrategy, K + 2 * K * CLASSES),
    "fedgmm": (partial(FedGMMStrategy, num_gaussians=G, embedding_size=D, ridge=RIDGE), G * K + 2 * G * (D + 1) ** 2),
}


@pytest.mark.parametrize("method", MIXTURES)
def test_mixture(method, check_algorithm):
    kind, numbers = MIXTURES[method]

    def sent(problem, round):
        return len(problem.cohort(round)) * (2 * K * model_bytes(problem) + 8 * numbers)

    check_algorithm(partial(kind, **OPTIONS), partial(mixture, method=method), sent)


def test_the_gaussians_of_two_clients_are_those_of_their_pooled_data():
    z = torch.tensor([[0, 0.2, 1], [2, 2.2, 1.1]]).double().unsqueeze(2)
    losses = torch.tensor([[[0.1, 1], [0.2, 0.9], [0.5, 0.6]], [[1, 0.2], [0.8, 0.1], [0.6, 0.5]]])
    means, covariances, sums = torch.tensor([[0.0], [2.0]]).double(), torch.ones(2, 1, 1).double(), 0
    for of_client, loss in zip(z, losses):
        joint = gaussians.log_densities(of_client, means, covariances).unsqueeze(2) - loss.unsqueeze(1)
        sums += gaussians.moments(joint.flatten(1).softmax(dim=1).view(3, 2, 2).sum(dim=2), of_client)
    found = torch.cat([each.flatten() for each in gaussians.fitted(sums, means, covariances, 0.0)])
    np.testing.assert_allclose(found, [0.552452, 1.568609, 0.377905, 0.452925], atol=1e-6)
    assert all(map(torch.equal, gaussians.fitted(0 * sums, means, covariances, 0.1), (means, covariances)))


def test_fedrc_on_fixed_losses():
    labels = torch.tensor([[0, 0, 1], [0, 1, 1], [1, 1, 1]])
    of_first, of_second = [0.2, 0.3, 0.4, 1.6, 1.1, 1.4, 0.5, 0.4, 0.6], [1.5, 1.2, 1.0, 0.2, 0.3, 0.5, 0.6, 0.6, 0.5]
    losses = torch.tensor([of_first, of_second]).double().T.view(3, 3, 2)
    strategy, omega = FedRCStrategy(num_clusters=2), np.full((3, 2), 0.5)
    strategy.label_shares = torch.full((2, 2), 0.5).double()
    for _ in range(3):
        likelihoods = np.stack([strategy.log_likelihood(-loss, y) for loss, y in zip(losses, labels)])
        q = softmax(np.log(omega)[:, None] + likelihoods, axis=2)
        omega = q.mean(axis=1)
        strategy.maximize(strategy.sums(torch.from_numpy(q).reshape(9, 1, 2), labels.flatten(), None))
    np.testing.assert_allclose(omega[:, 0], [0.922135, 0.051133, 0.618555], atol=1e-6)
    np.testing.assert_allclose(strategy.label_shares[:, 0], [0.391473, 0.267612], atol=1e-6)
