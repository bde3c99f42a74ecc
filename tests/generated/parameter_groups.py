"""Unusual parameters and parameter groups, on which the fast paths must not rely; mixins of the program's module."""

import torch
from torch import nn

from tests.generated.problem import CLASSES, HIDDEN


def groups_of(made):
    """Of a result of ``configure_optimizers``."""
    return [group for each in (made[0] if isinstance(made, tuple) else made) for group in each.param_groups]


class ListsTwice:
    """As code does that collects the parameters of every submodule."""

    def configure_optimizers(self):
        (weights := groups_of(made := super().configure_optimizers())[0]["params"]).append(weights[-1])
        return made


class ReversesOrder:
    def configure_optimizers(self):
        for group in groups_of(made := super().configure_optimizers()):
            group["params"].reverse()
        return made


class HasTensorRate:
    def configure_optimizers(self):
        for group in groups_of(made := super().configure_optimizers()):
            group["lr"] = torch.as_tensor(group["lr"], dtype=torch.float64)
        return made


class HasScalar:
    def __init__(self, *args):
        super().__init__(*args)
        self.net.temperature = nn.Parameter(torch.tensor(0.1))

    def regularized(self, loss, y):
        return super().regularized(loss, y) * (-self.net.temperature).exp() + self.net.temperature


class HasEmptyParameter:
    """As modules do to look up their device."""

    def __init__(self, *args):
        super().__init__(*args)
        self.net.placeholder = nn.Parameter(torch.empty(0))


class HasUnusedParameter:
    def __init__(self, *args):
        super().__init__(*args)
        self.net.spare = nn.Parameter(torch.ones(3))


class HasTransposedParameter:
    def __init__(self, *args):
        super().__init__(*args)
        self.net.prototypes = nn.Parameter(torch.linspace(-1, 1, HIDDEN * CLASSES).view(HIDDEN, CLASSES).t())

    def regularized(self, loss, y):
        return super().regularized(loss, y) + (self.net.prototypes[y] - self.net.head.weight[y]).square().mean()


class ReturnsVector:
    def training_step(self, batch, batch_idx):
        output = super().training_step(batch, batch_idx)
        return output.reshape(1) if torch.is_tensor(output) else output


class AssignsGradient:
    """The same tensor to two parameters, of which the loss uses one."""

    def __init__(self, *args):
        super().__init__(*args)
        self.net.follower = nn.Parameter(torch.ones(CLASSES))

    def on_before_optimizer_step(self, optimizer):
        super().on_before_optimizer_step(optimizer)
        if self.net.follower.requires_grad and (gradient := self.net.head.bias.grad) is not None:
            self.net.follower.grad = gradient


PARAMETER_GROUPS = {
    "lists_twice": ListsTwice,
    "reverses": ReversesOrder,
    "tensor_rate": HasTensorRate,
    "scalar": HasScalar,
    "empty_parameter": HasEmptyParameter,
    "unused_parameter": HasUnusedParameter,
    "transposed": HasTransposedParameter,
    "vector_loss": ReturnsVector,
    "assigns_gradient": AssignsGradient,
}
