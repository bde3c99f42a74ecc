"""The two parts of FedAMD's gradient estimate: the change since the last step, and the age of the stored gradients."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import accumulate

import torch
from torch import Tensor

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.steps.rules import LocalGradient, LocalRule
from lightning_fed.sharpness import beside
from lightning_fed.strategies.server.server import ServerStrategy

MAX_AGE = 10  # rounds; on Fashion-MNIST, 12.5 cost 10 points of accuracy and 50 cost 40


def warn_if_inexact(strategy: ServerStrategy, anchors: float) -> None:
    """Warn before the first round of rules that add to the estimate, and if stored gradients are renewed too rarely."""
    if strategy.round > 0:
        return
    if any(rule.corrects for rule in strategy.local_rules):
        rank_zero_warn("FedAMD accumulates the term of a local_rule over a round's steps. Move it into the loss.")
    num_clients, rule = strategy.num_clients, strategy.participation
    cohorts = rule.forecast(MAX_AGE, num_clients, strategy.seed)
    size = sum(map(len, cohorts)) / len(cohorts) if cohorts else getattr(rule, "size", num_clients)
    if size and (age := num_clients / (size * anchors)) > MAX_AGE:
        rank_zero_warn(
            f"FedAMD's stored gradients go stale: with {size:g} of {num_clients} clients per round and "
            f"anchors={anchors}, each is renewed only every {age:.3g} rounds, which can cost much accuracy. Raise "
            f"anchors (to 0.8 or more) or the cohort size until that is at most {MAX_AGE}, or use FedAvgStrategy."
        )


class GradientChange(LocalRule):
    """``g(y) - g(y')``, both of the same minibatch; of some clients ``g(y')`` alone.

    Args:
        before: returns y' of some clients, ``[M, P]``, and who of them takes the change, bool ``[M]``.
    """

    works_on_waves = True

    def __init__(self, before: Callable[[Sequence[int]], tuple[Tensor, Tensor]]) -> None:
        self.before = before

    @torch.no_grad()
    def after_backward(self, gradient: LocalGradient) -> None:
        last_y, takes_change = self.before(gradient.clients)
        y, g, shared = gradient.row.clone(), [w.grad for w in gradient.parameters], last_y.shape[1]
        if not torch.equal(y.view(len(last_y), -1)[:, :shared], last_y.to(y)):  # else g is that of y' as well
            gradient.row[..., :shared] = last_y
            gradient.recompute()
            gradient.row.copy_(y)
        ends = accumulate(w.numel() // len(gradient.clients) for w in gradient.parameters)
        for w, g_y, end in zip(gradient.parameters, g, ends):
            if g_y is None or w.grad is None or end > shared:
                w.grad = g_y  # layers that never leave their client have no y'
            else:
                w.grad = torch.where(beside(takes_change, w), g_y - w.grad, w.grad).view_as(w)
