"""Shards the user's module for a run with ``shard_client=True``, and makes it an ordinary one again afterwards."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import partial, wraps
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from lightning_fed._lightning import (
    BaseFinetuning,
    LearningRateFinder,
    LightningModule,
    ModelPruning,
    StochasticWeightAveraging,
    WeightAveraging,
    isolate_rng,
)
from lightning_fed._lightning.patches import Patch
from lightning_fed.features.sharding.checks import OR_WHOLE, ShardChecks, warn_of_lost_hooks
from lightning_fed.features.sharding.shards import Sharding, StepRoot, sharding_of
from lightning_fed.federation.checkpoints.durable_files import DurableCheckpointIO
from lightning_fed.federation.clients.parameters import trainable_parameters
from lightning_fed.federation.clients.values import HOST
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.rounds.spectral_norms import power_iterations
from lightning_fed.federation.steps.optimizer_trials import are_close, trial
from lightning_fed.fsdp import shard_blocks, sharded_parts
from lightning_fed.module_state.shared_values import parameters_of
from lightning_fed.module_state.tensor_subclasses import is_sharded, whole_of

NEED_WHOLE_MODULES = (BaseFinetuning, LearningRateFinder, StochasticWeightAveraging, WeightAveraging)
# The attributes of a module to which FSDP adds hooks.
HOOKS = "_forward_hooks _forward_pre_hooks _state_dict_pre_hooks _load_state_dict_pre_hooks _load_state_dict_post_hooks"


def check_shardable(module: LightningModule, federation: Federation) -> None:
    """Raise a ValueError for a module or a Trainer that needs whole models."""
    trainer, name = module.trainer, type(module).__name__
    for callback in trainer.callbacks:  # type: ignore[attr-defined]
        is_ours = any(kind.__module__.startswith("lightning_fed.callbacks") for kind in type(callback).__mro__)
        if isinstance(callback, NEED_WHOLE_MODULES) or (is_ours and not getattr(callback, "supports_sharding", False)):
            raise ValueError(f"{type(callback).__name__} needs the whole model on one rank: remove it, {OR_WHOLE}.")
        if isinstance(callback, ModelPruning) and will_prune(callback, trainer.max_epochs or 1):
            raise ValueError(f"ModelPruning replaces parameters that FSDP holds: remove it, {OR_WHOLE}.")
    for rule in federation.rules:
        if not rule.supports_sharding:
            raise ValueError(f"{type(rule).__name__} does not declare supports_sharding: remove it, {OR_WHOLE}.")
    if power_iterations(module):
        raise ValueError(f"Spectral normalization needs the whole averaged weights: remove it, {OR_WHOLE}.")
    if federation.participation.looks:
        raise ValueError(f"{type(federation.participation).__name__} evaluates whole models: remove it, {OR_WHOLE}.")
    if getattr(trainer.precision_plugin, "scaler", None) is not None:
        raise ValueError(f"precision='16-mixed' would scale each shard by itself: use 'bf16-mixed', {OR_WHOLE}.")
    if not isinstance(trainer.strategy.checkpoint_io, DurableCheckpointIO):
        raise ValueError(
            f"A CheckpointIO plugin writes one file, but each rank saves its shards: remove it, {OR_WHOLE}."
        )
    for parameter_name, parameter in trainable_parameters(module, with_frozen=True).items():
        if parameter.is_meta:
            raise ValueError(f"{parameter_name!r} is on the meta device. Load or initialize it in configure_model.")
        if not parameter.dim() and not sharded_parts(module):
            raise ValueError(
                f"{parameter_name!r} is a scalar, which FSDP cannot shard: give it the shape [1], {OR_WHOLE}."
            )
    if not module.automatic_optimization and not sharded_parts(module):
        raise ValueError(
            f"{name} uses manual optimization, so the strategy cannot tell which networks it trains apart. In "
            "configure_model, call fully_shard(network, mesh=self.device_mesh['data_parallel']) for each of them."
        )


def check_optimizers(optimizers: Iterable[Optimizer]) -> None:
    """Raise a ValueError for an optimizer whose update or state is not elementwise."""
    for optimizer in optimizers:
        if not is_elementwise(optimizer):
            raise ValueError(f"{type(optimizer).__name__} needs whole parameters: use SGD or AdamW, {OR_WHOLE}.")


@isolate_rng(include_cuda=False)
def is_elementwise(optimizer: Optimizer) -> bool:
    """Whether stepping a matrix gives the same result as stepping its halves, as sharding does."""
    templates = [[torch.empty(6, 5, dtype=torch.float32, device="cpu")] for _ in optimizer.param_groups]
    try:
        whole, halves = trial(optimizer, templates), trial(optimizer, templates, lambda matrix: matrix.chunk(2))
    except (KeyError, RuntimeError, TypeError, ValueError):
        return False
    return are_close(torch.cat(parameters_of(whole)), torch.cat(parameters_of(halves)))


@contextmanager
def sharded(module: LightningModule, federation: Federation) -> Iterator[None]:
    """Inside, the module is sharded and on its device. One that has sharded itself stays so afterwards."""
    trainer, sharding = module.trainer, sharding_of(federation)
    for loop in (trainer.validate_loop, trainer.test_loop, trainer.predict_loop):
        loop.inference_mode = False  # FSDP reuses the memory that it gathers into
    sharding.root, sharding.uses_autocast = module, trainer.precision.endswith("-mixed")
    with nullcontext() if sharded_parts(module) else sharded_in_blocks(module, sharding):
        trainer.strategy.model_to_device()
        sharding.checks = ShardChecks(sharding, module)
        with sharding.checks.watching(sharding.root):
            yield
    sharding.checks = None


@contextmanager
def sharded_in_blocks(module: LightningModule, sharding: Sharding) -> Iterator[None]:
    """Afterwards the module is an ordinary one again, unless the run has failed."""
    trainer, forward = module.trainer, module.forward
    originals = dict(module.named_parameters())
    if trainer.training:
        warn_of_lost_hooks([n for n, p in originals.items() if p._backward_hooks or p._post_accumulate_grad_hooks])
    parts = [
        (part, type(part), {key: copy.copy(vars(part)[key]) for key in ("_parameters", *HOOKS.split())})
        for part in module.modules()
    ]
    keys = {part: {*vars(part)} for part in module.modules()}
    for parameter in originals.values():
        parameter.data = parameter.data.contiguous()
    root = sharding.root = StepRoot(module)
    shard_blocks(root, sharding.mesh)
    for parameter in {*originals.values()} - {*module.parameters()}:
        parameter.data, parameter.grad = parameter.new_empty(0, device=HOST), None
    # For calls outside of steps, as by the model summary.
    gathering = wraps(forward)(lambda *args, **kwargs: sharding.run(partial(forward, *args, **kwargs)))
    with Patch(module, "forward", gathering):
        yield
    if trainer.interrupted:  # other ranks may not come to gather
        return
    sharding.reshard()
    root.to(sharding.mesh.device_type)
    for name, parameter in module.named_parameters():
        originals[name].data = whole_of(parameter.detach()).to(HOST)
        originals[name].requires_grad_(parameter.requires_grad)
    root.to(HOST)
    for part in sharded_parts(module):
        forget_fsdp(part, keys[part])
    for part, kind, attributes in parts:
        part.__class__ = kind
        restore_hooks(part, attributes)
    sharding.root = module._device_mesh = None


def restore_hooks(part: nn.Module, before: Mapping[str, Any]) -> None:
    """Put back a module's own parameters, and remove the hooks that FSDP has added."""
    part._parameters.update(before["_parameters"])
    for name in HOOKS.split():
        hooks = getattr(part, name)
        for key in hooks.keys() - before[name].keys():
            if str(getattr(getattr(hooks[key], "hook", hooks[key]), "__module__", "")).startswith(
                ("torch.distributed", "lightning_fed.fsdp")
            ):
                del hooks[key]
                part._forward_pre_hooks_with_kwargs.pop(key, None)


def forget_fsdp(part: nn.Module, keys_before: set[str]) -> None:
    """Remove FSDP's state of a module, for which torch has no function; the module can then be copied and pickled."""
    from torch.distributed._composable_state import _module_state_mapping

    _module_state_mapping.pop(part, None)
    for key in vars(part).keys() - keys_before:
        if key.startswith("__composable_api"):
            del vars(part)[key]


@torch.no_grad()
def whole_state(state: dict[str, Any], sharding: Sharding, keeps: bool) -> dict[str, Any]:
    """A ``state_dict`` with whole tensors on the host, on the rank that ``keeps`` them; a collective call."""
    gathered = copy.copy(state)  # with its `_metadata`
    for name, value in state.items():
        whole = whole_of(value.to(sharding.mesh.device_type) if is_sharded(value) else value)
        gathered[name] = whole.to(HOST) if keeps and is_sharded(value) else value
    return gathered


def sharded_state(state: dict[str, Any], module: nn.Module, sharding: Sharding) -> dict[str, Any]:
    """What a module, which may have sharded itself, can load of an ordinary ``state_dict``."""
    wanted = {name for name, value in module.named_parameters(remove_duplicate=False) if is_sharded(value)}
    loadable = copy.copy(state)
    for name in wanted & state.keys():
        loadable[name] = sharding.distributed(sharding.part_of(state[name]).contiguous(), state[name].shape)
    return loadable


def will_prune(callback: ModelPruning, max_epochs: int) -> bool:
    settings, epochs = (callback._apply_pruning, callback.amount), range(max(max_epochs, 1))
    return any(all(each(epoch) if callable(each) else each for each in settings) for epoch in epochs)
