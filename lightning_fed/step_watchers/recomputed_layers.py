"""Notices activation checkpointing that recomputes a layer without what a strategy has changed for the step."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook

from lightning_fed._lightning import rank_zero_warn
from lightning_fed._lightning.patches import Patches


def watch_recomputed_layers(joint_step: Any, algorithm: str, patches: Patches) -> None:
    """Compare each layer's weights and hooks between the forward and the backward pass.

    The first joint step of two rounds is watched, since a loss term may need the server's first result.
    """
    local, rounds = joint_step.hooks.local, set[int]()
    seen: dict[int, tuple[list[int], int]] = {}

    def compare(layer: nn.Module, args: Any) -> None:
        if torch.compiler.is_compiling():
            return
        weights, hooks = [*map(id, layer._parameters.values())], len(layer._forward_hooks)
        if torch._C._current_graph_task_id() < 0:  # a hook that only reads is harmless if its tensors have a graph
            _, earlier = seen.get(id(layer), (weights, 0))  # the strategy may call the layer again for its own term
            seen[id(layer)] = weights, earlier if torch.is_grad_enabled() else max(earlier, hooks)
        elif (before := seen.pop(id(layer), None)) and (before[0] != weights or before[1] > hooks):
            rank_zero_warn(
                f"Activation checkpointing recomputes a {type(layer).__name__} without the changes that {algorithm} "
                "makes during the step, so the gradients are wrong. Turn checkpointing off for that layer."
            )

    def begin_turn(enter: Any, part: Any) -> None:
        if local.federation.round not in rounds:
            rounds.add(local.federation.round)
            this_step.enter_context(register_module_forward_pre_hook(compare))
        enter(part)

    def end_step(end_batch: Any) -> None:
        seen.clear()
        (own if len(rounds) > 1 else this_step).close()
        end_batch()

    own = patches.enter_context(Patches())
    this_step = own.enter_context(Patches())
    own.wrap(local, "enter", begin_turn)
    own.wrap(joint_step, "end_batch", end_step)
