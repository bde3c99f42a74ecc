"""The parts of a local step that join the forward and backward pass in one graph: SAM and plain SGD."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from torch import Tensor
from torch.optim import Optimizer

from lightning_fed.federation.steps.direct_calls import direct_step, step_plain_sgd
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.federation.steps.rules import SharpnessAwareRule


@dataclass(frozen=True)
class Fusion:
    """What a graph does besides computing gradients. Equal values share a graph.

    Attributes:
        ball: SAM's ``p``, if the graph takes the second pass.
        groups: if the graph updates the weights, each tensor's parameter group, or None if it is in none.
        decays: whether each group has weight decay.
        scalars: inputs of the graph: ``rho``, then each group's learning rate and weight decay.
    """

    ball: float | None = None
    groups: tuple[int | None, ...] | None = None
    decays: tuple[bool, ...] = ()
    scalars: tuple[float, ...] = field(default=(0.0,), compare=False)


def fusion_for(local: LocalStep, tensors: Sequence[Tensor], optimizer: Optimizer) -> Fusion:
    """As much as the current settings allow. Anything else runs afterwards on the graph's gradients."""
    ball, rho = None, 0.0
    if (rule := local.passes.rule) is not None:
        if type(rule) is not SharpnessAwareRule:
            return Fusion()
        if rule.adaptive or rule.moves is not None or rule.falls_back or rule.share != 1 or local.passes.untrained():
            return Fusion()
        ball, rho = rule.p, rule.rho
    needs_gradients = local.changes_gradients or local.gradient_step is not None or local.bank.training.keep_gradients
    if needs_gradients or local.shows_gradients or getattr(direct_step(optimizer), "func", None) is not step_plain_sgd:
        return Fusion(ball, scalars=(rho,))
    groups = optimizer.param_groups
    group_of = {id(parameter): number for number, group in enumerate(groups) for parameter in group["params"]}
    if len(group_of) < sum(len(group["params"]) for group in groups):  # SGD steps a duplicate twice
        return Fusion(ball, scalars=(rho,))
    return Fusion(
        ball,
        tuple(group_of.get(id(tensor)) for tensor in tensors),
        tuple(bool(group["weight_decay"]) for group in groups),
        (rho, *(group[name] for group in groups for name in ("lr", "weight_decay"))),
    )
