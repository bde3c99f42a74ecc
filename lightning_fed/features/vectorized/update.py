"""The optimizer step of a vectorized group, with each client's own loss scale and gradient clipping."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_fed.features.vectorized.clipping import clip_each
from lightning_fed.features.vectorized.compiled.step import CompiledStep
from lightning_fed.federation.plan.joint_batch import ClientBatch
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.federation.steps.optimizer_trials import is_of_torch
from lightning_fed.module_state.shared_values import parameters_of


class GroupUpdate:
    """Steps the optimizer of the bound group, whose clients all have the same loss scale."""

    def __init__(self, local: LocalStep, compiled: CompiledStep | None) -> None:
        self._local, self._training, self._compiled = local, local.bank.training, compiled
        scaler = self._training.scaler
        self.scaler = scaler if scaler is not None and scaler.is_enabled() else None

    def is_stacked(self) -> bool:
        """Whether the optimizer steps the clients of a group at once."""
        return self._local.gradient_step is None and is_of_torch(self._local.module.trainer.optimizers[0])

    def by_scale(self, parts: Sequence[ClientBatch], numbers: list[int]) -> list[list[int]]:
        """Split the numbers of some parts by their clients' loss scales."""
        if self.scaler is None or not numbers:
            return [numbers]
        self._local.bank.put_away()
        scales = torch.stack([self._training.scale_of(parts[number].client)[0] for number in numbers]).tolist()
        return [[number for number, own in zip(numbers, scales) if own == scale] for scale in dict.fromkeys(scales)]

    def bind_scale(self, client: int) -> None:
        if self.scaler is not None:
            self.scaler._scale, self.scaler._growth_tracker = map(torch.clone, self._training.scale_of(client))

    def step(
        self, optimizer: Optimizer, parts: Sequence[ClientBatch], losses: Tensor | None, lightning: Callable[..., Any]
    ) -> Callable[[int], None] | None:
        """Step all clients. Unless :meth:`is_stacked`, or after an overflow, return a function that steps one."""
        local, clients = self._local, [part.client for part in parts]
        if local.gradient_step is None:
            if self.scaler is not None and losses is None:
                return None
            is_together = self.is_stacked() and (self.scaler is None or self._unscale(self.scaler, optimizer, clients))
            if not is_together:
                return partial(self._step_one, [each.grad for each in local.bank.parameters], losses, lightning)
        local.correct_gradients(optimizer, clients, parts[0])
        if local.gradient_step is not None:
            local.gradient_step.gather(clients)
            return None
        local.call_entrywise(optimizer)
        shows_clipped = local.shows_gradients and local.module.trainer.gradient_clip_val  # a graph clips copies
        if self._compiled is None or shows_clipped or not self._compiled.step_optimizer(optimizer):
            self._clip(optimizer)
            local.direct_step(optimizer, may_flatten=False)(closure=lambda: None)
        return None

    def _unscale(self, scaler: torch.amp.GradScaler, optimizer: Optimizer, clients: Sequence[int]) -> bool:
        """Unscale the gradients and count a successful step, unless a gradient has overflowed."""
        gradients = [each.grad for each in parameters_of(optimizer) if each.grad is not None]
        if not gradients or getattr(optimizer, "_step_supports_amp_scaling", False):
            return False
        if not torch.stack([gradient.isfinite().all() for gradient in gradients]).all():
            return False
        assert scaler._scale is not None
        torch._foreach_mul_(gradients, scaler._scale.double().reciprocal().float())
        found_inf = torch.zeros_like(scaler._scale)
        settings = scaler.get_growth_factor(), scaler.get_backoff_factor(), scaler.get_growth_interval()
        for client in clients:
            scale, tracker = self._training.scale_of(client)
            torch._amp_update_scale_(scale, tracker, found_inf, *settings)
        return True

    def _step_one(
        self, gradients: list[Tensor | None], losses: Tensor | None, lightning: Callable[..., Any], number: int
    ) -> None:
        for parameter, gradient in zip(self._local.bank.parameters, gradients):
            parameter.grad = None if gradient is None else gradient[number].clone()
        lightning(lambda: None if losses is None else losses[number])

    @torch.no_grad()
    def _clip(self, optimizer: Optimizer) -> None:
        """Clip every client's gradient, as Lightning does a single one's."""
        trainer = self._local.module.trainer
        limit = trainer.gradient_clip_val
        if not limit:
            return
        gradients = [p.grad for group in optimizer.param_groups for p in group["params"] if p.grad is not None]
        clip_each(gradients, limit, by_value=trainer.gradient_clip_algorithm == "value")


def scaled(loss: Tensor, scaler: torch.amp.GradScaler | None) -> Tensor:
    return loss if scaler is None else scaler.scale(loss)
