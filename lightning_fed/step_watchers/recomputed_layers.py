"""Notices activation checkpointing that recomputes a layer without what a strategy has changed for the step."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook

from lightning_fed._lightning import rank_zero_warn
from lightning_fed._lightning.patches import Patches


def watch_recomputed_layers(joint_step: Any, algorithm: str, patches: Patches) -> None:
    """In the first joint step, compare each layer's weights and hooks between the forward and the backward pass."""
    seen: dict[int, tuple[list[int], int]] = {}

    def compare(layer: nn.Module, args: Any) -> None:
        if torch.compiler.is_compiling():
            return
        weights, hooks = [*map(id, layer._parameters.values())], len(layer._forward_hooks)
        if torch._C._current_graph_task_id() < 0:  # a hook that only reads is harmless if its tensors have a graph
            seen[id(layer)] = weights, 0 if torch.is_grad_enabled() else hooks
        elif (before := seen.pop(id(layer), None)) and (before[0] != weights or before[1] > hooks):
            rank_zero_warn(
                f"Activation checkpointing recomputes a {type(layer).__name__} without the changes that {algorithm} "
                "makes during the step, so the gradients are wrong. Turn checkpointing off for that layer."
            )

    def end_step(end_batch: Any) -> None:
        first_step.close()
        end_batch()

    first_step = patches.enter_context(Patches())
    first_step.enter_context(register_module_forward_pre_hook(compare))
    first_step.wrap(joint_step, "end_batch", end_step)
