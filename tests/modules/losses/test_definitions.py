"""Losses against their equations, written out in NumPy for one sample after the other; gradients by differences."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from scipy.special import expit, logsumexp, softmax
from torch import Tensor, nn

from lightning_fed.modules import (
    ALDRKL,
    LDRKL,
    MESA,
    SAF,
    BalancedAccuracyLoss,
    BalancedSoftmax,
    ClassNormalizedLoss,
    DomainAlignment,
    FBetaLoss,
    SpectralDecoupling,
    SpectralRegularization,
    balanced_softmax,
)

Definition = Callable[[np.ndarray, np.ndarray], float]
COUNTS = np.array([40, 7, 1, 12])


def cross_entropy(z: np.ndarray, y: np.ndarray) -> float:
    return float(np.mean([logsumexp(row) - row[label] for row, label in zip(z, y)]))


def ldr_kl(z: np.ndarray, y: np.ndarray, lamb: float = 10.0, margin: float = 0.1, normalize: bool = True) -> float:
    losses = []
    for row, label in zip(z, y):
        if normalize:
            row = row / np.abs(row).mean()
        gaps = [score - row[label] + margin * (k != label) for k, score in enumerate(row)]
        losses.append(lamb * np.log(np.mean(np.exp(np.array(gaps) / lamb))))
    return float(np.mean(losses))


def aldr_lambs(z: np.ndarray, lamb: float, alpha: float) -> np.ndarray:
    p = softmax(z / np.abs(z).mean(axis=1, keepdims=True) / lamb, axis=1)
    classes = z.shape[1]
    return lamb * (1 - (p * np.log(p * classes)).sum(axis=1) / (alpha * np.log(classes)))


def aldr_kl(z: np.ndarray, y: np.ndarray, lambs: np.ndarray, lamb: float, margin: float, alpha: float) -> float:
    losses = []
    for row, label, own in zip(z, y, lambs):
        plain = ldr_kl((row / np.abs(row).mean())[None], np.array([label]), own, margin, normalize=False)
        losses.append(plain - alpha * np.log(len(row)) * (own - lamb) ** 2 / (2 * lamb))
    return float(np.mean(losses))


def balanced(z: np.ndarray, y: np.ndarray) -> float:
    return float(np.mean([-np.log(COUNTS[k] * np.exp(row[k]) / (COUNTS * np.exp(row)).sum()) for row, k in zip(z, y)]))


def confusion(z: np.ndarray, y: np.ndarray, amplification: float) -> tuple[float, float, float, float]:
    """True positives, false positives, false negatives, true negatives."""
    decided = 1 / (1 + np.exp(-amplification * (expit(z[:, 1] - z[:, 0]) - 0.5)))
    pairs = [(decided * y), (decided * (1 - y)), ((1 - decided) * y), ((1 - decided) * (1 - y))]
    tp, fp, fn, tn = (float(pair.sum()) for pair in pairs)
    return tp, fp, fn, tn


def f_beta(z: np.ndarray, y: np.ndarray, beta: float, amplification: float) -> float:
    tp, fp, fn, _ = confusion(z, y, amplification)
    precision, recall = tp / (tp + fp), tp / (tp + fn)
    return 1 - (1 + beta**2) * precision * recall / (beta**2 * precision + recall)


def balanced_accuracy(z: np.ndarray, y: np.ndarray, amplification: float) -> float:
    tp, fp, fn, tn = confusion(z, y, amplification)
    return 1 - (tp / (tp + fn) + tn / (tn + fp)) / 2


def sample(classes: int = 4) -> tuple[Tensor, Tensor]:
    draw = torch.Generator().manual_seed(0)
    return torch.randn(9, classes, generator=draw, dtype=torch.float64), torch.arange(9) % classes


CASES: dict[str, tuple[Callable[[Tensor, Tensor], Tensor], Definition, int]] = {
    "LDR-KL": (LDRKL(), ldr_kl, 4),
    "LDR-KL of raw logits": (LDRKL(0.5, 1.0, normalize=False), lambda z, y: ldr_kl(z, y, 0.5, 1.0, False), 4),
    "spectral decoupling": (SpectralDecoupling(0.3), lambda z, y: cross_entropy(z, y) + 0.3 * float((z**2).mean()), 4),
    "balanced softmax": (lambda z, y: balanced_softmax(z, y, torch.from_numpy(COUNTS)), balanced, 4),
    "F1": (FBetaLoss(exact_gradient=True), lambda z, y: f_beta(z, y, 1.0, 73.0), 2),
    "F2, softer": (FBetaLoss(2.0, 5.0, exact_gradient=True), lambda z, y: f_beta(z, y, 2.0, 5.0), 2),
    "balanced accuracy": (
        BalancedAccuracyLoss(10.0, exact_gradient=True),
        lambda z, y: balanced_accuracy(z, y, 10.0),
        2,
    ),
}


def differences(definition: Definition, z: np.ndarray, y: np.ndarray, step: float = 1e-5) -> np.ndarray:
    """The gradient by central differences."""
    gradient = np.empty_like(z)
    for index in np.ndindex(z.shape):
        moved = np.zeros_like(z)
        moved[index] = step
        gradient[index] = (definition(z + moved, y) - definition(z - moved, y)) / (2 * step)
    return gradient


def assert_is(loss: Callable[[Tensor, Tensor], Tensor], definition: Definition, z: Tensor, y: Tensor) -> None:
    z = z.clone().requires_grad_()
    value = loss(z, y)
    (gradient,) = torch.autograd.grad(value, z)
    assert float(value.detach()) == pytest.approx(definition(z.detach().numpy(), y.numpy()), abs=1e-10)
    np.testing.assert_allclose(gradient, differences(definition, z.detach().numpy(), y.numpy()), atol=1e-7)


@pytest.mark.parametrize("name", CASES)
def test_value_and_gradient_are_those_of_the_definition(name: str) -> None:
    loss, definition, classes = CASES[name]
    assert_is(loss, definition, *sample(classes))


def test_losses_have_the_values_that_were_worked_out_apart() -> None:
    z, y = torch.tensor([[2.0, 1.0, -1.0], [0.0, 0.5, 1.0]]).double(), torch.tensor([0, 1])

    def is_close(loss: nn.Module, expected: list[float]) -> None:
        assert [float(loss(row[None], label[None])) for row, label in zip(z, y)] == pytest.approx(expected, abs=1e-6)

    is_close(LDRKL(0.5, 1.0, normalize=False), [-0.198174, 1.035617])
    is_close(LDRKL(1.0, 0.0, normalize=False), [-0.749600, 0.081657])
    # The authors add 1e-5 to probabilities.
    assert aldr_lambs(z.numpy(), 1.0, 2.0) == pytest.approx([0.878140, 0.878840], abs=1e-4)

    binary = SpectralDecoupling(0.1, nn.BCEWithLogitsLoss())
    assert float(binary(torch.tensor([3.0, -1.0]), torch.ones(2))) == pytest.approx(1.180925, abs=1e-6)

    p, positive = torch.tensor([0.9, 0.48, 0.52, 0.2]).double(), torch.tensor([1, 1, 0, 0])
    assert float(FBetaLoss()(p.logit(), positive)) == pytest.approx(0.4057663, abs=1e-7)

    past = nn.Linear(1, 3, bias=False).double()
    past.weight.data = torch.tensor([[2.0], [0.0], [-1.0]]).double()
    now, ones = torch.tensor([[1.0, 0.5, 0.0]]).double(), torch.ones(1, 1).double()
    penalty = MESA(past, lamb=0.3)(now, y[:1], ones) - nn.functional.cross_entropy(now, y[:1])
    assert float(penalty) == pytest.approx(0.1146297, abs=1e-7)

    draw = torch.Generator().manual_seed(0)
    h, weight = (torch.randn(size, 3, generator=draw, dtype=torch.float64) for size in (6, 2))
    labels, domains = torch.tensor([0, 1, 0, 1, 1, 0]), torch.arange(6) // 3
    assert float(DomainAlignment(2, "fishr")(h @ weight.T, labels, h, domains)) == pytest.approx(0.00838844, abs=1e-8)


def test_aldr_kl_holds_the_lamb_of_each_sample_fixed_in_the_gradient() -> None:
    z, y = sample()
    lambs = aldr_lambs(z.numpy(), 1.0, 1.5)
    assert lambs.min() < 0.9 and lambs.max() < 1
    assert_is(ALDRKL(1.0, 0.3, 1.5), lambda z, y: aldr_kl(z, y, lambs, 1.0, 0.3, 1.5), z, y)


def test_ldr_kl_lies_between_the_largest_margin_and_cross_entropy() -> None:
    z, y = sample()
    plain = nn.functional.cross_entropy(z, y) - np.log(4)
    torch.testing.assert_close(LDRKL(1.0, 0.0, normalize=False)(z, y), plain)
    gaps = z - z.gather(1, y[:, None]) + 1 - nn.functional.one_hot(y, 4)
    torch.testing.assert_close(LDRKL(1e-4, 1.0, normalize=False)(z, y), gaps.amax(1).mean(), atol=2e-4, rtol=0)


@pytest.mark.parametrize("loss", [LDRKL(), ALDRKL()])
def test_a_classifier_of_zeros_can_learn(loss: nn.Module) -> None:
    z = torch.zeros(2, 3, requires_grad=True)
    loss(z, torch.tensor([0, 1])).backward()
    assert z.grad.isfinite().all() and (z.grad.argmin(dim=1) == torch.tensor([0, 1])).all()


def test_mesa_pulls_towards_the_logits_of_averaged_weights() -> None:
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Dropout(0.5)).double()
    loss, (z, y), x = MESA(net, lamb=0.3, decay=0.9), sample(), torch.randn(9, 3, dtype=torch.float64)
    torch.testing.assert_close(loss(net.eval()(x), y, x), nn.functional.cross_entropy(net(x), y))
    net.train()
    before = [weight.detach().clone() for weight in net.parameters()]
    for weight in net.parameters():
        weight.data += 1
    statistics = net[1].running_mean.clone()
    value = loss(z, y, x)
    assert net[1].training and torch.equal(net[1].running_mean, statistics)
    past = nn.functional.batch_norm(
        x @ (before[0] + 0.1).T + before[1] + 0.1, statistics, net[1].running_var, before[2] + 0.1, before[3] + 0.1
    )
    p, q = (softmax(logits.detach().numpy() / 5, axis=1) for logits in (past, z))
    expected = cross_entropy(z.numpy(), y.numpy()) + 0.3 * 25 * (p * np.log(p / q)).sum(axis=1).mean()
    assert float(value) == pytest.approx(expected, abs=1e-10)


def test_saf_pulls_towards_the_logits_of_the_same_samples_some_epochs_ago() -> None:
    draw = torch.Generator().manual_seed(0)
    loss, y = SAF(num_samples=5, num_classes=4, epochs_back=2, start_epoch=3).double(), torch.tensor([0, 1])
    seen: dict[int, list[Tensor]] = {number: [] for number in range(5)}
    for turn in range(10):
        numbers, z = torch.tensor([turn % 5, 4 - turn % 4]), torch.randn(2, 4, generator=draw, dtype=torch.float64)
        if numbers[0] == numbers[1]:
            continue
        expected = cross_entropy(z.numpy(), y.numpy())
        for number, row in zip(numbers.tolist(), z):
            if len(seen[number]) >= 3:
                p, q = (softmax(logits.numpy() / 5) for logits in (seen[number][-2], row))
                expected += 0.3 * 25 * float((p * np.log(p / q)).sum()) / 2
            seen[number].append(row)
        assert float(loss(z, y, numbers)) == pytest.approx(expected, abs=1e-10)
        restored = SAF(5, 4, epochs_back=2, start_epoch=3).double()
        restored.load_state_dict(loss.state_dict())
        assert torch.equal(restored.past, loss.past)
    assert max(map(len, seen.values())) > 3
    assert float(loss.eval()(z, y, numbers)) == pytest.approx(cross_entropy(z.numpy(), y.numpy()), abs=1e-10)


def test_each_class_has_one_vote() -> None:
    torch.manual_seed(0)
    net, x, y = nn.Linear(3, 3).double(), torch.randn(9, 3, dtype=torch.float64), torch.tensor([0] * 7 + [2] * 2)
    loss = ClassNormalizedLoss()(net(x), y, net.parameters())
    found = torch.cat([gradient.flatten() for gradient in torch.autograd.grad(loss, net.parameters())])
    votes = []
    for label in (0, 2):
        own = nn.functional.cross_entropy(net(x[y == label]), y[y == label])
        gradient = torch.cat([part.flatten() for part in torch.autograd.grad(own, net.parameters())])
        votes.append(gradient / gradient.norm())
    torch.testing.assert_close(found, (votes[0] + votes[1]) / 2, rtol=0, atol=1e-12)
    torch.testing.assert_close(loss, nn.functional.cross_entropy(net(x), y))


@pytest.mark.parametrize(("power", "loss", "slope"), [(1, 1.0, 2.0), (2, 9.0, 24.0)])
def test_the_largest_singular_value_is_drawn_to_one(power: int, loss: float, slope: float) -> None:
    layer = nn.Linear(2, 2).double()
    layer.weight.data, layer.bias.data = torch.tensor([2.0, 0.5]).double().diag(), torch.tensor([0.5, 0.0]).double()
    penalty = SpectralRegularization(power)(layer)
    penalty.backward()
    assert penalty.item() == pytest.approx(loss + 0.25**power, abs=1e-12)
    torch.testing.assert_close(layer.weight.grad, torch.tensor([[slope, 0.0], [0.0, 0.0]]).double())
    assert SpectralRegularization(power)(nn.LayerNorm(4)).item() == 0


def test_balanced_softmax_counts_what_it_trains_on() -> None:
    z, y = sample()
    loss = BalancedSoftmax(4)
    loss(z[:4], y[:4])
    torch.testing.assert_close(loss(z[:1], y[:1]), balanced_softmax(z[:1], y[:1], torch.tensor([2, 1, 1, 1])))
    torch.testing.assert_close(loss.eval()(z, y), nn.functional.cross_entropy(z, y))
    assert loss.class_counts.tolist() == [2, 1, 1, 1]


def test_a_class_without_samples_gets_no_gradient() -> None:
    z = torch.zeros(2, 3, requires_grad=True)
    balanced_softmax(z, torch.tensor([0, 1]), torch.tensor([3, 1, 0])).backward()
    torch.testing.assert_close(z.grad, torch.tensor([[-0.125, 0.125, 0.0], [0.375, -0.375, 0.0]]))


@pytest.mark.parametrize("label", [0, 1])
def test_batches_of_one_class_have_a_finite_gradient(label: int) -> None:
    for loss in (FBetaLoss(), BalancedAccuracyLoss()):
        z = torch.tensor([0.01, -0.02, -90.0], requires_grad=True)
        value = loss(z, torch.full((3,), label))
        value.backward()
        assert value <= 1 and z.grad.isfinite().all()


# -------------------------------------------------------------------------------------------------------- domains


def derivatives(
    weight: Tensor, h: Tensor, y: Tensor, domains: Tensor
) -> tuple[list[Tensor], list[Tensor], list[Tensor]]:
    """Of each domain, by automatic differentiation: samples' gradients ``[B_e, P]``, mean gradient, Hessian."""

    def loss(weight: Tensor, h: Tensor, y: Tensor) -> Tensor:
        return nn.functional.cross_entropy(h @ weight.reshape(3, -1).T, y)

    groups = [(h[domains == e], y[domains == e]) for e in domains.unique()]
    each: list[Any] = [
        torch.stack([torch.func.grad(loss)(weight, h[[i]], y[[i]]) for i in range(len(y))]) for h, y in groups
    ]
    hessians: list[Any] = [torch.func.hessian(loss)(weight, h, y) for h, y in groups]
    return each, [gradients.mean(dim=0) for gradients in each], hessians


def squares(values: list[Tensor]) -> Tensor:
    stacked = torch.stack(values)
    return (stacked - stacked.mean(dim=0)).square().sum(dim=1).mean()


@pytest.mark.parametrize("kind", ["fishr", "fish", "gradient", "hessian_gradient", "hessian_diagonal"])
def test_alignment_is_that_of_automatic_differentiation(kind: Any) -> None:
    draw = torch.Generator().manual_seed(0)
    h, weight = (torch.randn(*shape, generator=draw, dtype=torch.float64) for shape in ((12, 4), (3, 5)))
    y, domains = torch.arange(12) % 3, torch.tensor([0, 0, 2, 2, 4, 4, 0, 2, 0, 4, 0, 0])  # 1 and 3 have no sample
    with_bias = nn.functional.pad(h, (0, 1), value=1.0)
    each, gradients, hessians = derivatives(weight.flatten(), with_bias, y, domains)
    expected = {
        "fishr": lambda: squares([part.var(dim=0, correction=0) for part in each]) / 15,
        "fish": lambda: -sum(a @ b for a in gradients for b in gradients if a is not b) / 6,
        "gradient": lambda: squares(gradients),
        "hessian_gradient": lambda: squares([hessian @ g for hessian, g in zip(hessians, gradients)]),
        "hessian_diagonal": lambda: squares([hessian.diagonal() for hessian in hessians]),
    }[kind]()
    found = DomainAlignment(5, kind)(with_bias @ weight.T, y, h, domains)
    torch.testing.assert_close(found, expected, atol=1e-12, rtol=1e-10)
    alone = DomainAlignment(5, kind)(with_bias @ weight.T, y, h, torch.zeros_like(domains))
    assert alone == 0


# -------------------------------------------------------------------------------------------------------- refusals


def test_shapes_that_do_not_fit_are_refused() -> None:
    z, y = torch.zeros(6, 3), torch.zeros(6, dtype=torch.long)
    for loss in (LDRKL(), ALDRKL(), BalancedSoftmax(3)):
        with pytest.raises(ValueError, match=r"logits \[2, 3, 3\] and labels \[2, 3\] .* flatten tokens"):
            loss(z.reshape(2, 3, 3), y.reshape(2, 3))
    with pytest.raises(ValueError, match=r"logits \[6, 3\] .* support two classes"):
        FBetaLoss()(z, y)
    with pytest.raises(ValueError, match=r"numbers \[5\] .* dataset index of each of the 6 samples\. Use StackDataset"):
        SAF(9, 3)(z, y, y[1:])
    with pytest.raises(ValueError, match=r"features \[5, 2\] .* B = 6: a vector and a domain for each sample"):
        DomainAlignment(2)(z, y, torch.zeros(5, 2), y)
