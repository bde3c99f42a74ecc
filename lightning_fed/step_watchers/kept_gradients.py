"""Notices a parameter that plain Lightning would step with a gradient of zeros, which clients do not keep."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_fed._lightning import LightningModule, rank_zero_warn
from lightning_fed._lightning.patches import Patches


def watch_kept_gradients(module: LightningModule, patches: Patches) -> None:
    """Warn if ``optimizer_zero_grad`` keeps gradients, or zeros for a parameter that no longer gets a gradient."""
    own, stepped = patches.enter_context(Patches()), set[Tensor]()
    tested: set[tuple[int, int]] = set()  # steps; the first may be the only one that clears
    keeps_tensors = False

    def parameters_of(optimizer: Optimizer) -> list[Tensor]:
        return [parameter for group in optimizer.param_groups for parameter in group["params"]]

    def zero_grad(hook: Callable[..., None], epoch: int, batch_idx: int, optimizer: Optimizer) -> None:
        nonlocal keeps_tensors
        unused = (each for each in parameters_of(optimizer) if each.requires_grad and each.grad is None)
        if len(tested) > 1 or (probe := next(unused, None)) is None:
            return hook(epoch, batch_idx, optimizer)
        tested.add((epoch, batch_idx))
        probe.grad = -torch.zeros_like(probe)  # clearing it removes the sign
        hook(epoch, batch_idx, optimizer)
        keeps_tensors |= (kept := getattr(probe, "grad", None)) is not None
        if type(kept) is Tensor and kept.signbit().any():
            rank_zero_warn(
                "optimizer_zero_grad carries gradients over to the next step, but clients that take turns start each "
                "step without any. Use accumulate_grad_batches."
            )
        if len(tested) > 1 and not keeps_tensors:
            own.close()
        probe.grad = None

    def before_step(hooks: Callable[..., None], module: Any, optimizer: Optimizer) -> None:
        with_gradient = {each for each in parameters_of(optimizer) if each.grad is not None}
        if keeps_tensors and not stepped <= with_gradient:
            rank_zero_warn(
                "optimizer_zero_grad keeps gradients of zeros, with which plain Lightning goes on applying momentum "
                "and weight decay to unused or frozen parameters. Clients that take turns skip these, as with "
                "set_to_none=True. To step one anyway, add 0 * parameter.sum() to the loss."
            )
            own.close()
        hooks(module, optimizer)  # which may assign further gradients
        stepped.update(with_gradient, (each for each in parameters_of(optimizer) if each.grad is not None))

    own.wrap_hook(module, "optimizer_zero_grad", zero_grad)
    own.wrap(module.trainer.precision_plugin, "_after_closure", before_step)
