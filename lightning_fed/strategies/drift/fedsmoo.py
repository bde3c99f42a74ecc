"""FedSMOO: FedDyn whose clients also agree on where the worst point nearby is.

Yan Sun, Li Shen, Shixiang Chen, Liang Ding, Dacheng Tao, "Dynamic Regularized Sharpness Aware Minimization in Federated
Learning: Approaching Global Consistency and Smooth Landscape", ICML 2023.
"""

from dataclasses import replace
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import normalize

from lightning_fed.federation.checks.settings import listed_rules
from lightning_fed.federation.steps.rules import LocalGradient, LocalRule, SharpnessAwareRule
from lightning_fed.strategies.drift.feddyn import FedDynStrategy


class FedSMOOStrategy(FedDynStrategy):
    """``e = rho d / ||d||`` with ``d = g - mu_i - s``, then ``mu_i <- mu_i + e - s``; steps of FedDyn with g(y + e).

    s is the direction of the cohort's mean mu_i, of length rho, as in the authors' code; the paper has one term more.

    Args:
        rho: SAM perturbation radius. 0.1 is the default of the authors' code.
        alpha: see :class:`~lightning_fed.strategies.drift.feddyn.FedDynStrategy`.
        local_rule: additional rules that modify the local step.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    shared, own, sent_down = ("s",), ("mu_i",), ("x", "s")
    s: Tensor
    mu_i: Tensor

    def __init__(
        self,
        rho: float = 0.1,
        alpha: float = 0.1,
        local_rule: LocalRule | list[LocalRule] | None = None,
        **server: Any,
    ) -> None:
        super().__init__(alpha, local_rule=[AgreedAscent(rho, self), *listed_rules(local_rule)], **server)
        self.rho = rho

    def server_step(self, rows: Tensor) -> None:
        self.h_i += self.here * self.updates(self.as_uploaded(rows, self.mu_i)[0])
        y, mu = self.upload(rows, self.mu_i)
        self.s = self.rho * normalize(mu, dim=0)
        self.h += len(self.contributors) / self.num_clients * (y - self.x)
        self.move_to(y + self.h)


class AgreedAscent(SharpnessAwareRule):
    """SAM that looks for the worst point along ``g - mu_i - s``."""

    def __init__(self, rho: float, strategy: FedSMOOStrategy) -> None:
        super().__init__(rho)
        self.strategy = strategy

    @torch.no_grad()
    def after_backward(self, gradient: LocalGradient) -> None:
        fed, y = self.strategy, gradient.row.clone()
        slots = [fed.bank.slot(client) for client in gradient.clients]
        loss_scale = fed.bank.training.scaler.get_scale() if fed.bank.training.scaler is not None else 1.0
        duals = (fed.mu_i[slots] + fed.s) * loss_scale
        s, sizes = fed.s.clone(), [layer.size for layer in fed.federation.layers]
        for w, dual, s_w in zip(gradient.parameters, duals.split(sizes, dim=1), s.split(sizes)):
            if w.grad is not None:
                w.grad -= dual.view_as(w.grad)
            elif not w.requires_grad:  # another optimizer's, whose own backward pass subtracts it
                s_w.zero_()

        def recompute() -> None:
            e = (gradient.row - y).view(len(slots), -1)[:, : len(fed.s)]
            fed.mu_i[slots] += e - s
            gradient.recompute()

        super().after_backward(replace(gradient, recompute=recompute))
