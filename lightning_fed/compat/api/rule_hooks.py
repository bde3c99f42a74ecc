"""Runs local rules that override the deprecated ``before_optimizer_step``."""

from __future__ import annotations

from collections.abc import Sequence
from functools import wraps
from itertools import accumulate, pairwise
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from lightning_fed.compat.api.deprecation import attach, on_subclass, warn
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.federation.steps.rules import LocalRule, Proximal

Parameters = Sequence[tuple[nn.Parameter, slice]]


def before_optimizer_step(self: LocalRule, clients: Sequence[int], parameters: Parameters) -> None:
    pass


@torch.no_grad()
def add_proximal_term(self: Proximal, clients: Sequence[int], parameters: Parameters) -> None:
    for y, columns in parameters:
        if y.grad is not None:
            y.grad.add_((y.reshape(len(clients), -1) - self.anchor()[columns]).view_as(y), alpha=self.mu)


def adapt(cls: Any) -> None:
    """Mark a new subclass that overrides the old hook, unless it overrides ``correct`` as well."""
    overrides = cls.before_optimizer_step not in (before_optimizer_step, add_proximal_term)
    if overrides and cls.correct in (LocalRule.correct, Proximal.correct):
        warn(f"`{cls.__name__}.before_optimizer_step`", "`correct(g, y, local)`")
        attach(cls, _uses_old_hook=True, correct=LocalRule.correct, corrects=True)
        attach(cls, is_vectorizable=property(lambda self: self.works_on_waves))


def stepped_parameters(step: LocalStep, optimizer: Optimizer) -> Parameters:
    """The optimizer's parameters, each with its columns in a client's row."""
    stepped = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
    bounds = pairwise(accumulate((template.numel() for template in step.bank.rows.templates), initial=0))
    return [(each, slice(*columns)) for each, columns in zip(step.bank.parameters, bounds) if id(each) in stepped]


def install() -> None:
    """Call the old hook just before ``correct`` is called."""
    current = LocalStep.correct_gradients

    @wraps(current)
    def correct_gradients(self: LocalStep, optimizer: Optimizer, clients: Sequence[int], *args: Any) -> None:
        rule: Any
        for rule in self.federation.rules:
            if rule._uses_old_hook:
                rule.before_optimizer_step(clients, stepped_parameters(self, optimizer))
        current(self, optimizer, clients, *args)

    attach(LocalStep, correct_gradients=correct_gradients)
    attach(LocalRule, before_optimizer_step=before_optimizer_step, _uses_old_hook=False)
    attach(Proximal, before_optimizer_step=add_proximal_term)
    on_subclass(LocalRule, adapt)
