"""Tries out whether a callback's ``on_train_batch_end`` updates a frozen copy of the weights in the module."""

from __future__ import annotations

from contextlib import suppress
from types import FunctionType
from typing import Any

import torch

from lightning_fed._lightning import Callback, DummyLogger, LightningModule
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.callbacks.weights_kept_aside import trained, weights_in
from lightning_fed.federation.clients.leaf_watcher import summary_of
from lightning_fed.module_state.frozen_parameters import copied_frozen
from lightning_fed.module_state.shared_values import MAX_VALUES, is_users, reachable
from lightning_fed.module_state.snapshot import Snapshot, is_writable, untracked
from lightning_fed.second_pass import isolated


def updates_teacher(callback: Callback, module: LightningModule, may_write: bool) -> bool:
    """Only a hook that may write, or whose callback holds such parameters, gets an extra call, which is then undone."""
    weights = trained(module)
    shapes = {weight.shape for weight in weights}
    held = {id(tensor) for value in vars(callback).values() for tensor in weights_in(value, opens=False)}
    floats = {each for each in module.parameters() if is_writable(each) and each.is_floating_point() and each.numel()}
    frozen = floats & copied_frozen(module, weights, sum(map(torch.numel, weights)))
    is_copy = any(each.shape in shapes for each in frozen)
    if not (is_copy and (may_write or not held.isdisjoint(map(id, frozen)))):
        return False
    base = {each: summary_of(each.detach()) for each in floats.difference(frozen, weights)}
    snapshot, trainer = state_of(callback, {*map(id, base)}), module.trainer
    for parameter in {*frozen, *weights, *snapshot.parameters}:  # the callback may keep a model of its own
        snapshot.add_tensor(parameter)
    with isolated(module), Patches() as patches:
        patches.callback(snapshot.restore)
        patches.override(trainer, global_step=0)  # so that a resumed fit decides alike
        patches.set(trainer, "_loggers", [DummyLogger() for _ in trainer.loggers])
        patches.set(callback, "log", module.log)
        for parameter in frozen:  # a copy that equals the weights would not change
            untracked(parameter).fill_(8)
        batch: Any = None  # which the hook does not read
        with suppress(Exception):
            callback.on_train_batch_end(trainer, module, {"loss": torch.zeros((), device=module.device)}, batch, 0)
        keeps_base = all(torch.equal(summary_of(each.detach()), before) for each, before in base.items())
        return keeps_base and any(bool((parameter != 8).any()) for parameter in frozen)


def state_of(callback: Callback, skip: set[int]) -> Snapshot:
    """Its attributes, and what its code keeps in globals, closures and classes."""
    snapshot = Snapshot(skip)
    snapshot.add_attributes(callback)
    for _, value in reachable([(("the hook", ""), callback.on_train_batch_end)], MAX_VALUES):
        snapshot.add(value)
        if isinstance(value, FunctionType) and is_users(value.__module__):
            snapshot.add_dict(value.__globals__)
    return snapshot
