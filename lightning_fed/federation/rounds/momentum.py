"""How local SGD with momentum turns gradients into steps, for algorithms that correct or normalize those steps.

Shapes: S = the given clients, G = parameter groups.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
from torch import Tensor
from torch.optim import SGD, Optimizer

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.parameters import has_duplicates
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.step_counts import active_clients
from lightning_fed.federation.rounds.learning_rates import per_element


def check_sgd(optimizers: Iterable[Optimizer], algorithm: str, allows_momentum: bool) -> None:
    """Raise a ValueError for an optimizer other than SGD, and for momentum unless it is allowed."""
    for optimizer in optimizers:
        momentum = [group["momentum"] for group in optimizer.param_groups if group.get("momentum")]
        if (momentum and not allows_momentum) or not isinstance(optimizer, SGD):
            what = f"SGD(momentum={momentum[0]})" if isinstance(optimizer, SGD) else type(optimizer).__name__
            raise ValueError(
                f"{algorithm} requires {'' if allows_momentum else 'plain '}SGD steps, and training may diverge with "
                f"{what}. Use torch.optim.SGD {'with or ' if allows_momentum else ''}without momentum."
            )
        if any(map(has_duplicates, optimizer.param_groups)):
            rank_zero_warn(
                f"The optimizer lists a parameter twice, and so steps it twice, but {algorithm} assumes one step per "
                "minibatch and miscalculates that parameter's updates. List each parameter once."
            )


def momentum_of_groups(federation: Federation) -> list[tuple[float, float, bool]]:
    """Momentum, dampening and the Nesterov flag of each parameter group. SGD ignores the others without momentum."""
    groups = [group for optimizer in federation.bank.training.optimizers for group in optimizer.param_groups]
    return [
        (float(group["momentum"]), float(group["dampening"]), bool(group["nesterov"]))
        if group.get("momentum")
        else (0.0, 0.0, False)
        for group in groups
    ]


def bypass_momentum(federation: Federation, term: Tensor, step: int) -> Tensor:
    """Scale a term that is added to every gradient of a round, so that each step moves by exactly ``lr * term``.

    The first step fills the momentum buffer, and the later ones only replace what decays. A buffer that is kept from
    earlier rounds is taken to be full.
    """
    factors = []
    for momentum, dampening, nesterov in momentum_of_groups(federation):
        is_fresh = federation.policy.optimizer_state == "reset"
        lag = momentum / (1 + momentum) if nesterov else 0.0
        factor = 1 - momentum + is_fresh * lag**step * (momentum - lag)
        factors.append(factor if (is_fresh and step == 0) or dampening == 1 else factor / (1 - dampening))
    if len({*factors}) > 1:
        return term * per_element(federation, np.array(factors)).to(term.device)
    return term if factors[0] == 1 else term * factors[0]


def unit_distances(federation: Federation, clients: np.ndarray, mu: float) -> np.ndarray:
    """How far each client's steps of this round would move along a constant gradient of 1, ``[S, G]``.

    Args:
        federation: whose current round, with its learning rates and the current momentum.
        clients: of any rank.
        mu: weight of a proximal term in the loss.
    """
    momentum, dampening, nesterov = np.array(momentum_of_groups(federation)).T
    table = federation.position.applied_rates.table(federation.bank.training.optimizers)
    y = np.zeros((len(clients), len(momentum)))
    is_full = np.full((len(clients), 1), federation.policy.optimizer_state == "keep")
    buffer = y + is_full * np.divide(1 - dampening, 1 - momentum, out=np.ones_like(momentum), where=momentum < 1)
    taken = active_clients(federation.sampler, federation.round)[: federation.position.most_steps]
    for step, active in enumerate(taken[:, clients, None]):
        g = 1 - mu * y
        buffer = np.where(active, np.where(is_full, momentum * buffer + (1 - dampening) * g, g), buffer)
        y += active * table[min(step, len(table) - 1)] * np.where(nesterov, g + momentum * buffer, buffer)
        is_full |= active
    return y
