"""The surrogate gradient of the losses that optimize a binary metric."""

import pytest
import torch
from torch import nn

from lightning_fed.modules import BalancedAccuracyLoss, FBetaLoss

both_losses = pytest.mark.parametrize("loss", [FBetaLoss, BalancedAccuracyLoss])


@both_losses
def test_surrogate_gradient_leaves_the_value_unchanged(loss):
    logits, target = torch.tensor([0.02, -0.05, 90.0, -90.0, 1.0]), torch.tensor([1, 0, 0, 1, 1])
    assert torch.equal(loss()(logits, target), loss(exact_gradient=True)(logits, target))


def f2(p, target):
    precision, recall = p[target == 1].sum() / p.sum(), p[target == 1].mean()
    return 5 * precision * recall / (4 * precision + recall)


def balanced_accuracy(p, target):
    return (p[target == 1].mean() + 1 - p[target == 0].mean()) / 2


@pytest.mark.parametrize(("loss", "metric"), [(FBetaLoss(2.0), f2), (BalancedAccuracyLoss(), balanced_accuracy)])
def test_gradient_is_cross_entropy_weighted_by_the_effect_on_the_metric(loss, metric):
    logits = torch.tensor([2.0, 3.0, 30.0, -2.0, -3.0], requires_grad=True)
    target, p = torch.tensor([1, 1, 0, 0, 0]), logits.sigmoid()
    effect = torch.autograd.grad(metric(p, target), p)[0].abs()
    loss(logits, target).backward()
    torch.testing.assert_close(logits.grad, effect / effect.sum() * (p - target))


def test_negatives_keep_their_weight_when_every_prediction_is_wrong():
    logits = torch.tensor([-30.0, 30.0, 30.0, 30.0], requires_grad=True)
    FBetaLoss()(logits, torch.tensor([1, 0, 0, 0])).backward()
    # Always predicting the positive class has F1 = 0.4, which gives the weights 1.6 and 0.4.
    torch.testing.assert_close(logits.grad, torch.tensor([-4.0, 1.0, 1.0, 1.0]) / 7)


@both_losses
@pytest.mark.parametrize("bias", [-5.0, 5.0])
def test_defaults_learn_a_rare_class_from_a_constant_prediction(loss, bias):
    target = (torch.arange(100) < 10).long()
    inputs = 0.3 * torch.randn(100, 2, generator=torch.Generator().manual_seed(0)) + 2 * target[:, None] - 1
    model = nn.Linear(2, 1)
    nn.init.zeros_(model.weight)
    nn.init.constant_(model.bias, bias)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for _ in range(100):
        optimizer.zero_grad()
        loss()(model(inputs), target).backward()
        optimizer.step()
    assert torch.equal((model(inputs)[:, 0] > 0).long(), target)
