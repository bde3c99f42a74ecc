"""The federated recipes against their equations in NumPy."""

from dataclasses import replace
from functools import partial
from itertools import combinations

import numpy as np
import pytest
import torch
from federations import FastClassifier, clients, loaders, silent_trainer
from recipe_files import recipe

from lightning_fed.testing import check_algorithm

SLOW_MODES = ["two learning rates", "resumed", "two ranks"]


@pytest.fixture(
    params=[pytest.param("quick", marks=pytest.mark.essential), pytest.param("all", marks=pytest.mark.slow)]
)
def left_out(request):
    return SLOW_MODES if request.param == "quick" else []


def unit(vectors):
    return vectors / np.linalg.norm(vectors, axis=1, keepdims=True)


def mean_of(problem, models):
    return problem.average(models, np.full(len(models), 1 / len(models)))


def moon_gradient(problem, references, w, minibatch, mu=0.7, temperature=0.4):
    inputs, labels = problem.normalized(minibatch[0]), minibatch[1]
    positive, negative = (unit(problem.outputs(model, minibatch[0])[0]) for model in references)

    def contrast(w):
        z = np.tanh(inputs @ w[:12].reshape(4, 3).T + w[12:16])
        p, n = (np.exp((z * other).sum(1) / np.sqrt((z * z).sum(1)) / temperature) for other in (positive, negative))
        return -np.log(p / (p + n)).mean()

    derivative = np.array([contrast(w + 1e-30j * e).imag / 1e-30 for e in np.eye(len(w))])  # by complex steps
    return problem.gradient(w, (inputs, labels)) + mu * derivative


def test_moon(left_out):
    def equations(problem):
        x, y, seen = problem.initial, [problem.initial] * problem.num_clients, {"global": [], "previous": []}
        for round in range(problem.rounds):
            seen["previous"].append([*y])
            for i in (cohort := problem.cohort(round)):
                y[i] = problem.train(y[i].receive(x), i, round, gradient=partial(moon_gradient, problem, (x, y[i])))
            x = problem.average([y[i] for i in cohort], problem.weights(cohort))
            seen["global"].append(x)
        return seen

    check_algorithm(partial(recipe("moon.py")["MOON"], mu=0.7, temperature=0.4), equations, leave_out=left_out)


def test_fedbabu(left_out):
    def equations(problem):
        x, y, personal = problem.initial, [problem.initial] * problem.num_clients, []
        for round in range(problem.rounds):
            for i in (cohort := problem.cohort(round, 0)):
                y[i] = problem.train(y[i].receive(x), i, round, trains=~problem.head)
            x = mean_of(problem, [y[i] for i in cohort])
            personal.append([problem.train(x, i, round, phase=1) for i in range(problem.num_clients)])
        return {"personal": personal, "evaluated": personal}

    def body_bytes(problem, round):
        return 2 * len(problem.cohort(round, 0)) * (8 * (~problem.head).sum() + problem.statistics_bytes)

    strategy = partial(recipe("fedbabu.py")["FedBABU"], personalize_every=1)
    check_algorithm(strategy, equations, bytes_per_round=body_bytes, leave_out=left_out)


@pytest.mark.parametrize("first_order", [True, False])
def test_per_fedavg(first_order, left_out, alpha=0.2):
    def meta_gradient(problem, w, minibatch):
        support, query = zip(*(np.split(part, [len(part) // 2]) for part in minibatch))
        g = problem.gradient(w - alpha * problem.gradient(w, support), query)
        hessian_times_g = problem.gradient(w + 1e-30j * g, support).imag / 1e-30
        return g if first_order else g - alpha * hessian_times_g

    def equations(problem):
        x, personal, gradient = problem.initial, [], partial(meta_gradient, problem)
        fine_tune = partial(problem.train, phase=1, correct=lambda g, _: alpha / problem.rates * g)
        for round in range(problem.rounds):
            x = mean_of(problem, [problem.train(x, i, round, gradient=gradient) for i in problem.cohort(round, 0)])
            personal.append([fine_tune(x, i, round) for i in range(problem.num_clients)])
        return {"personal": personal, "evaluated": personal}

    strategy = partial(recipe("per_fedavg.py")["PerFedAvg"], alpha=alpha, first_order=first_order, personalize_every=1)
    check_algorithm(strategy, equations, leave_out=[*left_out, "BatchNorm"])


def scheduled(parameters):
    optimizer = torch.optim.SGD(parameters, lr=0.1, momentum=0.9)
    return [optimizer], [{"scheduler": torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5), "interval": "step"}]


@pytest.mark.parametrize("clients_per_step", [1, 2])
@pytest.mark.parametrize(
    ("optimizer", "clip"),
    [
        (partial(torch.optim.AdamW, lr=3e-3, weight_decay=0.1), None),
        (partial(torch.optim.SGD, lr=0.1, momentum=0.9, nesterov=True, weight_decay=0.1), None),
        (partial(torch.optim.SGD, lr=0.1), 0.01),
        (scheduled, None),
    ],
    ids=["adamw", "momentum and decay", "clipping", "scheduler"],
)
def test_per_fedavg_adapts_by_plain_steps(optimizer, clip, clients_per_step, alpha=0.2):
    class Module(FastClassifier):
        def configure_optimizers(self):
            return optimizer(self.parameters())

    module, data = Module(norm=False, dropout=0.0), clients(2, smallest=8, step=0)
    strategy = recipe("per_fedavg.py")["PerFedAvg"](
        alpha=alpha, num_clients=2, finetune_epochs=3, clients_per_step=clients_per_step
    )
    trainer = silent_trainer(strategy, max_epochs=2, gradient_clip_val=clip, limit_val_batches=0)
    trainer.fit(module, loaders(data, batch_size=8)[0])
    for client, shard in enumerate(strategy.shards):
        adapted = FastClassifier(norm=False, dropout=0.0)
        adapted.load_state_dict(module.state_dict())
        plain = torch.optim.SGD(adapted.parameters(), lr=alpha)
        for _ in range(3):
            plain.zero_grad()
            adapted.training_step(torch.utils.data.default_collate([data[i] for i in shard]), 0).backward()
            plain.step()
        expected = torch.nn.utils.parameters_to_vector(adapted.parameters())
        torch.testing.assert_close(strategy.personal_model(client).parameters, expected)


def bipartition(members, updates):
    """Merge the two groups whose least similar members are most similar, until two are left."""
    groups, cosines = [[i] for i in members], unit(updates) @ unit(updates).T
    while len(groups) > 2:
        first, second = max(combinations(groups, 2), key=lambda pair: cosines[np.ix_(*pair)].min())
        groups.remove(second)
        first += second
    return groups


def test_clustered_fl(left_out, eps_1=0.3, eps_2=0.35):
    def split(members, updates):
        mean, largest = np.linalg.norm(updates[members].mean(0)), np.linalg.norm(updates[members], axis=1).max()
        return bipartition(members, updates) if len(members) > 2 and mean < eps_1 and largest > eps_2 else [members]

    def equations(problem):
        x, clusters, seen = [problem.initial] * problem.num_clients, [[*range(problem.num_clients)]], []
        for round in range(problem.rounds):
            y = [problem.train(model, i, round) for i, model in enumerate(x)]
            updates = np.array([end.weights - start.weights for start, end in zip(x, y)])
            if round > 0:
                clusters = [part for members in clusters for part in split(members, updates)]
            for members in clusters:
                for i in members:
                    x[i] = replace(y[i], weights=np.mean([y[j].weights for j in members], axis=0))
            seen.append([*x])
        assert len(clusters) > 1
        return {"evaluated": seen}

    check_algorithm(
        partial(recipe("clustered_fl.py")["ClusteredFL"], eps_1=eps_1, eps_2=eps_2, warmup=1),
        equations,
        bytes_per_round=lambda problem, _: 2 * problem.num_clients * problem.start.nbytes,
        leave_out=[*left_out, "sampled cohort"],
    )


@pytest.mark.parametrize(
    ("size", "factor_1", "factor_2", "splits"),
    [(20, 1.01, 0.99, True), (20, 0.99, 0.99, False), (20, 1.01, 1.01, False), (2, 1.01, 0.99, False)],
)
def test_clustered_fl_splits_between_its_thresholds(size, factor_1, factor_2, splits):
    updates = np.random.default_rng(0).normal(size=(size, 5))
    eps_1, eps_2 = factor_1 * np.linalg.norm(updates.mean(0)), factor_2 * np.linalg.norm(updates, axis=1).max()
    strategy = recipe("clustered_fl.py")["ClusteredFL"](eps_1=eps_1, eps_2=eps_2)
    strategy.clusters = torch.tensor([0] * size + [1])
    strategy.split(torch.tensor(np.vstack([updates, np.ones(5)])))
    moved = bipartition(range(size), updates)[1] if splits else []
    assert strategy.clusters.tolist() == [2 * (i in moved) for i in range(size)] + [1]


def test_clustered_fl_rejects_client_sampling():
    with pytest.raises(AssertionError, match="needs every client's update"):
        check_algorithm(partial(recipe("clustered_fl.py")["ClusteredFL"], cohort_size=3), lambda problem: {})
