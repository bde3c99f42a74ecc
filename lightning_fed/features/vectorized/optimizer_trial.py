"""Tests whether an optimizer can step the stacked parameters of several clients."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_fed._lightning import isolate_rng
from lightning_fed.federation.clients.optimizer_state import with_inner
from lightning_fed.federation.steps.optimizer_trials import are_close, copy_for, trial
from lightning_fed.module_state.shared_values import parameters_of


@isolate_rng(include_cuda=False)
def stacking_problem(optimizer: Optimizer) -> str | None:
    """Why stepping two clients' stacked parameters differs from stepping each client, as with LAMB; else None."""
    if with_inner([optimizer], in_collections=True) != with_inner([optimizer]):  # which a trial does not cover
        return "combines other optimizers"
    templates = [
        [*{x.shape: x.detach().expand(2, *x.shape) for x in group["params"] if x.is_floating_point()}.values()]
        for group in optimizer.param_groups
    ]
    try:
        together = trial(optimizer, templates, in_rows)
        for group, before in zip(together.param_groups, copy_for(optimizer, templates).param_groups):
            for key in before.keys() - {"params"}:
                if group[key] is not before[key] and group[key] != before[key]:
                    return f"changes {key!r} in its param_groups"
        first = trial(optimizer, templates, lambda stacked: [stacked[0].clone()])
        second = trial(optimizer, templates, lambda stacked: [stacked[1].clone()])
    except Exception as error:
        return f"fails on stacked client parameters: {error}"
    alone = map(torch.stack, zip(parameters_of(first), parameters_of(second)))
    if all(map(are_close, parameters_of(together), alone)):
        return None
    return (
        "is not elementwise (it may take norms of whole tensors, factor them, or use fused kernels that need "
        "contiguous memory), so it would mix the vectorized clients"
    )


def in_rows(stacked: Tensor) -> list[Tensor]:
    """A copy with gaps between the clients, as a parameter has in their rows."""
    rows = stacked.new_empty(len(stacked), stacked[0].numel() + 1)
    return [rows[:, :-1].view(stacked.shape).copy_(stacked)]
