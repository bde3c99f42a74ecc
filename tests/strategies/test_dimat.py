"""DIMAT against a search over all permutations, and its permutations against the functions of whole networks."""

from dataclasses import replace
from functools import partial
from itertools import permutations, product

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import FastClassifier, clients, loaders, silent_trainer
from four_quadratics import assert_printed
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import DIMATStrategy
from lightning_fed.data import FederatedDataset
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.plan.randomness import Stream, permutation
from lightning_fed.modules.networks import MLP, SmallConvNet, lenet
from lightning_fed.strategies.gossip.local_view import LocalView
from lightning_fed.testing.check import MODES, SEED
from lightning_fed.testing.problem import BATCH, batch_statistics


@pytest.mark.parametrize(("topology", "reset"), [*product(["ring", "complete"], [True, False])])
def test_dimat_follows_its_equations(topology, reset, check_algorithm):
    offsets = (-1, 1) if topology == "ring" else range(1, 6)
    size = len(offsets) + 1

    def neighbors(problem, round, i):
        cohort = problem.cohort(round)
        return [j for j in ((i + k) % 6 for k in offsets) if i in cohort and j in cohort]

    def is_shared(problem, round):
        return len(neighbors(problem, round, 0)) == 5

    def start(problem, i):
        tensors = enumerate(np.split(problem.start, [12, 16, 28]))
        parts = [w[permutation(len(w), Stream.INITIALIZATION, SEED, i, k).numpy()] for k, w in tensors]
        return replace(problem.initial, weights=np.concatenate(parts))

    def aligned(problem, model, to, inputs):
        C = np.corrcoef(problem.outputs(to, inputs)[0].T, problem.outputs(model, inputs)[0].T)[:4, 4:]
        order = max(map(list, permutations(range(4))), key=lambda order: C[range(4), order].sum())
        U, b, V, c = np.split(model.weights, [12, 16, 28])
        parts = U.reshape(4, 3)[order].ravel(), b[order], V.reshape(3, 4)[:, order].ravel(), c
        return replace(model, weights=np.concatenate(parts))

    def merged(problem, round, y, i):
        inputs, k = problem.samples(i)[0], 0 if is_shared(problem, round) else i
        if not (others := [aligned(problem, y[j], y[k], problem.samples(k)[0]) for j in neighbors(problem, round, k)]):
            return y[i]
        x = y[i].receive(problem.average([y[k], *others], np.array([size - len(others), *[1] * len(others)]) / size))
        if not (reset and problem.norm):
            return x
        batches = np.split(inputs, range(BATCH, len(inputs), BATCH))
        return replace(x, statistics=sum(len(each) * batch_statistics(each) for each in batches) / len(inputs))

    def equations(problem):
        x, found = [start(problem, i) for i in range(6)], []
        for round in range(problem.rounds):
            y = [problem.train(x[i], i, round) for i in range(6)]
            x = [merged(problem, round, y, i) for i in range(6)]
            found.append(x)
        return {"main": found, "global": [x[0] for x in found]}

    def sent(problem, round):
        messages = 2 * 5 if is_shared(problem, round) else sum(len(neighbors(problem, round, i)) for i in range(6))
        return messages * (problem.start.nbytes + problem.statistics_bytes)

    leave_out = [] if reset else [*MODES.keys() - {"one by one", "BatchNorm"}]
    make = partial(DIMATStrategy, topology, independent_init=True, reset_statistics=reset)
    check_algorithm(make, equations, sent, leave_out)


class Wrapped(pl.LightningModule):
    def __init__(self, net, penalty=lambda net: 0):
        super().__init__()
        self.net, self.penalty = net.double(), penalty

    def training_step(self, batch, batch_idx):
        return self.net(batch[0]).square().mean() + self.penalty(self.net)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.0)


def merge(module, inputs, prepare=lambda strategy, rows, buffers: None):
    """One round without learning between two clients that have the same data."""

    class Prepared(DIMATStrategy):
        def mix(self, rows, exchange):
            prepare(self, rows, self.bank.buffers.matrix)
            super().mix(rows, exchange)

    strategy, n = Prepared(num_clients=2, reset_statistics=False), len(inputs)
    data = FederatedDataset(TensorDataset(torch.cat([inputs, inputs])), np.arange(2 * n).reshape(2, n))
    silent_trainer(strategy, max_epochs=1, precision="64-true").fit(module, DataLoader(data, n))
    return strategy


def test_dimat_gives_the_known_merge():
    W1, c1, W2, order = (
        np.array([[1.0, 0], [0, 1], [1, 1]]),
        np.array([0, -0.5, 0.25]),
        np.array([1, -2, 0.5]),
        [2, 0, 1],
    )
    other = W1[order] + [(0.1, 0), (0, -0.1), (0.05, 0.05)], c1[order], W2[order]
    models = torch.tensor(np.array([np.concatenate([*map(np.ravel, model)]) for model in ((W1, c1, W2), other)]))
    inputs = torch.tensor([(1, 2), (-1, 0.5), (0.5, -1), (2, 1), (-0.5, -1.5), (0, 1)], dtype=torch.float64)
    net = nn.Sequential(nn.Linear(2, 3), nn.ReLU(), nn.Linear(3, 1, bias=False))
    merge(Wrapped(net), inputs, lambda strategy, rows, buffers: rows.copy_(models))
    assert_printed(net[0].weight.detach(), [(1, -0.05), (0.025, 1.025), (1.05, 1)])
    assert_printed(net(inputs).detach().flatten(), [-0.6, 0, 0.55, 2.475, 0, -0.425])


class Custom(nn.Module):
    def __init__(self, function, *layers):
        super().__init__()
        self.function, self.layers = function, nn.ModuleList(layers)

    def forward(self, x):
        return self.function(x, *self.layers)


def conv(before, after, **options):
    return nn.Conv2d(before, after, 3, padding=1, **options)


def residual(x, stem, one, norm, two, head):
    x = torch.tanh(stem(x))
    y = two(F.silu(norm(one(x)), inplace=True))
    y += x
    return head(y.tanh().mean(dim=(2, 3)))


def plain_convnet(activation=nn.Tanh):
    first = conv(1, 4, padding_mode="reflect"), nn.BatchNorm2d(4), activation(), nn.MaxPool2d(2)
    second = conv(4, 5), nn.BatchNorm2d(5), activation(), nn.AdaptiveAvgPool2d(2), nn.Flatten(), nn.BatchNorm1d(20)
    return nn.Sequential(
        *first, *second, nn.Dropout(), nn.Linear(20, 6), nn.LayerNorm(6), activation(), nn.Linear(6, 3)
    )


def frozen_stem():
    stem = nn.Sequential(conv(1, 4), nn.GroupNorm(2, 4), nn.Flatten()).requires_grad_(False)
    return nn.Sequential(stem, nn.Linear(1024, 5), nn.Tanh(), nn.Linear(5, 3))


def viewed(x, one, head):
    return head(F.avg_pool2d(one(x).tanh(), 8).view(x.size(0), -1))


def images():
    return torch.randn(12, 1, 16, 16, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


@pytest.mark.parametrize(
    ("make", "widths"),
    [
        (plain_convnet, [4, 5, 6]),
        (lambda: Custom(residual, conv(1, 4), conv(4, 5), nn.BatchNorm2d(5), conv(5, 4), nn.Linear(4, 3)), [4, 5]),
        (lambda: Custom(viewed, conv(1, 4), nn.Linear(16, 3)), [4]),
        (frozen_stem, [5]),
    ],
)
def test_a_permuted_copy_has_the_same_function_and_merges_into_the_original(make, widths):
    torch.manual_seed(0)
    net, before = make(), []

    def permute_the_second(strategy, rows, buffers):
        rows[0] += 0.1 * torch.randn_like(rows[0])
        buffers[0] += torch.rand_like(buffers[0])
        model, view = Model(rows[0], buffers[0]), LocalView(strategy, 0, 256)
        groups = view.groups(model)
        assert [group.activations.shape[1] for group in groups] == widths
        rows[1], buffers[1] = view.permuted(model, groups, [torch.arange(width).roll(1) for width in widths])
        one, other = strategy.each_client(lambda module, batch: net(3 * images().flip(2)))
        torch.testing.assert_close(one, other, rtol=0, atol=1e-12)
        assert not torch.equal(*rows)
        before.extend([rows[[0, 0]], buffers[[0, 0]]])

    bank = merge(Wrapped(net), images(), permute_the_second).bank
    torch.testing.assert_close([bank.rows.matrix, bank.buffers.matrix], before, rtol=0, atol=0)


@pytest.mark.parametrize("make", [partial(MLP, image_size=16), partial(lenet, image_size=16)])
def test_equal_models_with_dead_units_stay_equal(make):
    torch.manual_seed(0)
    module = Wrapped(make(), penalty=lambda net: sum(p.square().sum() for p in net.parameters()))
    start = nn.utils.parameters_to_vector(module.parameters()).detach()
    assert (merge(module, images()).bank.rows.matrix == start).all()


def flat(function, *layers):
    return nn.Sequential(nn.Flatten(), Custom(function, nn.Linear(256, 4), nn.Linear(4, 4), *layers))


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (SmallConvNet, "group_norm after 'net.layers.0.weight'"),
        (lambda: nn.Sequential(conv(1, 4), conv(4, 4, groups=2)), "grouped convolution 'net.1.weight'"),
        (lambda: nn.Sequential(conv(1, 16), nn.Linear(16, 3)), "'net.1.weight' acting on another dimension"),
        (lambda: nn.Sequential(conv(1, 4), nn.PixelShuffle(2), conv(1, 2)), "pixel_shuffle after 'net.0.weight'"),
        (lambda: nn.Sequential(conv(1, 4), nn.PReLU(4), conv(4, 2)), "prelu of the parameter 'net.1.weight'"),
        (lambda: flat(lambda x, a, b: b(a(x).flip(1))), "flip after"),
        (lambda: flat(lambda x, a, b: b(F.max_pool1d(a(x), 3, 1, 1))), "max_pool1d after"),
        (lambda: flat(lambda x, a, b: b(h := a(x)) + h[:, :1]), "getitem after"),
        (lambda: flat(lambda x, a, b: a(x) @ b.weight.T + b.bias), "of the parameter 'net.1.layers.1.weight'"),
        (lambda: flat(lambda x, a, b, c: b(a(x)), nn.Linear(4, 4)), "'net.1.layers.2.bias', which the step does not"),
        (lambda: flat(lambda x, a, b, c: c(b(a(x)))[0], nn.GRU(4, 4)), "gru of the parameter"),
        (lambda: flat(lambda x, a, b: b(a(x) * torch.arange(4))), "no hidden layer"),
        (lambda: flat(lambda x, a, b: b(a(x)) + 100 * a.bias.tolist()[0]), "has changed its output or loss"),
    ],
)
def test_unsupported_networks_are_named_before_training(make, words):
    torch.manual_seed(0)
    module = Wrapped(make())
    with pytest.raises(ValueError, match=words):
        merge(module, images())
    assert module.trainer.global_step == 0


@pytest.mark.parametrize("option", [{"own_parameters": "net.*"}, {"float_buffers": "local"}, {"message_dtype": "bf16"}])
def test_partial_or_rounded_models_are_rejected(option):
    with pytest.raises(ValueError, match="it matches whole, exact models"):
        DIMATStrategy(**option)


def test_a_bfloat16_model_reads_the_clients_data_in_its_own_dtype():
    torch.manual_seed(0)
    trainer = silent_trainer(DIMATStrategy(num_clients=3, independent_init=True), max_epochs=1, precision="bf16-true")
    trainer.fit(FastClassifier(), *loaders(clients(3)))
    assert trainer.callback_metrics["val/loss"].isfinite()


def test_kept_optimizer_state_of_unaligned_models_gets_a_warning():
    strategy = DIMATStrategy("complete", num_clients=3, independent_init=True, optimizer_state="keep")
    with pytest.warns(UserWarning, match="reorders units but not optimizer state"):
        silent_trainer(strategy, max_epochs=1).fit(FastClassifier(), *loaders(clients(3)))


@pytest.mark.parametrize(("width", "is_used", "warns"), [(4, False, True), (4, True, False), (5, False, False)])
def test_a_frozen_layer_that_may_read_permuted_units_gets_a_warning(width, is_used, warns, recwarn):
    frozen = nn.Linear(width, 3).requires_grad_(False)
    merge(Wrapped(flat(lambda x, a, b, c: c(b(a(x))) if is_used else b(a(x)), frozen)), images())
    assert any("but not the frozen" in str(each.message) for each in recwarn) == warns
