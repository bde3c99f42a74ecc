"""Tries out whether a callback's batch hook constrains the weights, averages them or updates a frozen copy of them."""

from __future__ import annotations

import builtins
import io
import os
from collections.abc import Callable
from contextlib import redirect_stdout, suppress
from functools import cached_property
from types import FunctionType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from lightning_fed._lightning import Callback, DummyLogger, LightningModule
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.callbacks.weights_kept_aside import tensors_of, trained, weights_in
from lightning_fed.federation.clients.leaf_watcher import summary_of
from lightning_fed.federation.clients.write_tracker import is_plain
from lightning_fed.federation.steps.hooks_in_use import END
from lightning_fed.module_state.checksums import fingerprint
from lightning_fed.module_state.frozen_parameters import copied_frozen
from lightning_fed.module_state.interception import divert, skip_torch_save
from lightning_fed.module_state.shared_values import MAX_VALUES, Name, checksum_of, is_users, reachable
from lightning_fed.module_state.snapshot import Snapshot, is_writable, untracked
from lightning_fed.module_state.tensor_subclasses import local_part, whole_of
from lightning_fed.second_pass import isolated

LARGE, SPACING, DISTINCT = 1024, 8, 127  # of the filled values, which are exact in every float type


class Effects(NamedTuple):
    """Of one call of a hook on parameters that are filled with distinct values."""

    writes: bool  # it changed some of them, and no frozen base
    counts: bool  # it changed attributes of its callback, which clients would share
    kept: dict[Name, Any]  # checksums of the callback's own tensors and arrays afterwards


class HookTrial:
    """Calls a batch hook at most three times, and undoes the calls; only if it may write weights or a copy of them.

    Args:
        callback: the user's.
        name: of its batch hook.
        module: the user's.
        may_write: the hook reads weights, and changes some tensor in place or may update an ``AveragedModel``.
    """

    def __init__(self, callback: Callback, name: str, module: LightningModule, may_write: bool) -> None:
        self._callback, self._name, self._module, self._may_write = callback, name, module, may_write
        self._weights = weights = trained(module)
        floats = {each for each in module.parameters() if each.is_floating_point() and each.numel()}
        floats = {each for each in floats if is_writable(local_part(each))}
        self._frozen = floats & copied_frozen(module, weights, sum(map(torch.numel, weights)))
        self._base = floats.difference(self._frozen, weights)  # too large to restore
        self._fillable = floats - self._base

    def updates_copy(self, may_reach_weights: bool) -> bool:
        """Whether it writes to a frozen copy of the weights in the module, perhaps through a helper."""
        shapes = {weight.shape for weight in self._weights}
        held = {id(tensor) for value in vars(self._callback).values() for tensor in weights_in(value, opens=False)}
        is_copy = self._name == END and any(each.shape in shapes for each in self._frozen)
        may_update = may_reach_weights or not held.isdisjoint(map(id, self._frozen))
        return is_copy and may_update and self._call(self._frozen, SPACING).writes

    @property
    def constrains(self) -> bool:
        """Whether it writes to the weights without keeping state."""
        return any(each.writes and not each.counts for each in self._effects)

    @property
    def writes(self) -> bool:
        return any(each.writes for each in self._effects)

    @property
    def averages(self) -> bool:
        """Whether it leaves the weights alone, and keeps tensors or arrays that follow them."""
        return not self.writes and any(each.kept != self._effects[0].kept for each in self._effects)

    @cached_property
    def _effects(self) -> list[Effects]:
        """With both signs, since weights that meet a constraint would not change."""
        return [self._call(self._fillable, value) for value in (LARGE, -LARGE) if self._may_write]

    def _call(self, filled: set[nn.Parameter], value: int) -> Effects:
        callback, name, module, base = self._callback, self._name, self._module, self._base
        in_order = [each for each in module.parameters() if each in filled]  # since sharded parameters are gathered
        values = {each: value + SPACING * (number % DISTINCT) for number, each in enumerate(in_order)}
        summaries = {each: summary_of(each.detach()) for each in map(local_part, base)}
        snapshot, trainer = state_of(callback, name, {*map(id, base)}), module.trainer
        for parameter in {*module.parameters(), *snapshot.parameters} - base:  # the callback may keep its own model
            snapshot.add_tensor(local_part(parameter))
        with isolated(module), Patches() as patches:
            patches.callback(snapshot.restore)
            patches.override(trainer, global_step=0)  # so that a resumed fit decides alike
            patches.set(trainer, "_loggers", [DummyLogger() for _ in trainer.loggers])
            patches.set(trainer, "should_stop", trainer.should_stop)
            patches.set(callback, "log", module.log)
            for parameter, own in values.items():
                untracked(local_part(parameter)).fill_(own)
            outputs = [{"loss": torch.zeros((), device=module.device)}] * (name == END)
            attributes = Snapshot({id(module)}, copies=False)
            attributes.add_attributes(callback)
            silence_files(patches)
            with suppress(Exception), redirect_stdout(io.StringIO()):
                getattr(callback, name)(trainer, module, *outputs, None, 0)  # the hook does not read the batch
            keeps_base = all(torch.equal(summary_of(each.detach()), before) for each, before in summaries.items())
            changed = [bool((whole_of(each.detach()) != own).any()) for each, own in values.items()]
            return Effects(keeps_base and any(changed), not attributes.is_current(), self._kept())

    def _kept(self) -> dict[Name, Any]:
        """Without scalars, which monitors keep, and without views of the module's tensors."""
        dense = [each for each in map(local_part, tensors_of(self._module)) if is_plain(each)]
        in_module = {each.untyped_storage().data_ptr() for each in dense}
        kept = {}
        for name, value in reachable([(("the hook", ""), getattr(self._callback, self._name))], MAX_VALUES):
            if isinstance(value, np.ndarray) and value.ndim:
                kept[name] = checksum_of(value)
            elif isinstance(value, Tensor) and is_plain(value) and value.dim():
                kept[name] = None if value.untyped_storage().data_ptr() in in_module else fingerprint(value)
        return kept


def silence_files(patches: Patches) -> None:
    """A monitor must not record the dummy weights in a file."""
    for owner in (builtins, io):
        divert(patches, owner, "open", open_without_writing)
    skip_torch_save(patches)


def open_without_writing(open_file: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
    return open_file(file if {*mode} <= {*"rbt"} else os.devnull, mode, *args, **kwargs)


def state_of(callback: Callback, name: str, skip: set[int]) -> Snapshot:
    """Its attributes, and what its code keeps in globals, closures and classes."""
    snapshot = Snapshot(skip)
    snapshot.add_attributes(callback)
    for _, value in reachable([(("the hook", ""), getattr(callback, name))], MAX_VALUES):
        snapshot.add(value)
        if isinstance(value, FunctionType) and is_users(value.__module__):
            snapshot.add_dict(value.__globals__)
    return snapshot
