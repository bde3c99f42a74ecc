"""Initializes lazy layers, whose shapes are needed to allocate the client models, by a dry run of one training step."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch import nn
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.parameter import is_lazy

from lightning_fed._lightning import LightningModule, is_param_in_hook_signature
from lightning_fed._lightning.patches import Patches
from lightning_fed.data.client_loaders import ClientLoaders, minibatches
from lightning_fed.federation.data.training_data import WholeData, request_whole
from lightning_fed.federation.plan.sources.loaders import is_map_style, members_of
from lightning_fed.federation.steps.direct_calls import call_closure
from lightning_fed.module_state.snapshot import Snapshot
from lightning_fed.second_pass import unlogged


def initialize_lazy_layers(module: LightningModule, client: int) -> None:
    """Run ``training_step`` on one minibatch if the module has lazy layers, and keep only their initialization.

    Args:
        module: in a Trainer, on its device.
        client: one whose data this rank can read.
    """
    lazy = [part for part in module.modules() if has_lazy_tensors(part)]
    if not lazy or (batch := first_minibatch(module, client)) is None:
        return
    trainer, snapshot = module.trainer, Snapshot(skip={id(part) for part in lazy if part is not module})
    snapshot.add((module, batch))
    for parameter in snapshot.parameters:
        snapshot.add_tensor(parameter)
    snapshot.add_dict(vars(trainer.strategy))
    with Patches() as stack:
        stack.callback(snapshot.restore)
        stack.callback(module.zero_grad)
        if not module.automatic_optimization:
            use_idle_optimizers(module, stack)
        batch = module._on_before_batch_transfer(trainer.precision_plugin.convert_input(batch))
        batch = trainer.strategy.batch_to_device(batch)
        for context in (unlogged(module), torch.enable_grad(), trainer.precision_plugin.train_step_context()):
            stack.enter_context(context)
        takes_index = is_param_in_hook_signature(module.training_step, "batch_idx", min_args=2)
        try:
            module.training_step(*(batch, 0) if takes_index else (batch,))
        except Exception as error:  # the rest of the step may need what later hooks prepare
            if any(map(has_lazy_tensors, lazy)):
                raise ValueError(
                    f"{type(module).__name__}.training_step failed in the dry run that initializes its lazy layers, "
                    f"before on_fit_start ({error!r}). Run one forward pass in configure_model or __init__."
                ) from error
    for part in lazy:
        if isinstance(part, _NormBase) and not has_lazy_tensors(part):
            part.reset_running_stats()


def has_lazy_tensors(part: nn.Module) -> bool:
    return any(map(is_lazy, [*part.parameters(recurse=False), *part.buffers(recurse=False)]))


def first_minibatch(module: LightningModule, client: int) -> Any:
    """A training minibatch, read without advancing the loader; None for an iterator, which would lose it."""
    data = request_whole(module.trainer.fit_loop._data_source.dataloader)
    while isinstance(data, WholeData):
        data = data.data
    loader = data.loader(client) if isinstance(data, ClientLoaders) else data
    position = Snapshot()
    for member in members_of(loader):
        if isinstance(member, Iterator):
            return None
        stream = None if is_map_style(member) else getattr(member, "dataset", None)
        for owner in (member, stream, getattr(member, "sampler", None), getattr(member, "batch_sampler", None)):
            if hasattr(owner, "__dict__"):
                position.add_attributes(owner)
    try:
        return next(minibatches(loader), None)
    finally:
        position.restore()


def use_idle_optimizers(module: LightningModule, patches: Patches) -> None:
    """Give a step with manual optimization temporary optimizers that do nothing."""
    strategy = module.trainer.strategy
    strategy.setup_optimizers(module.trainer)
    schedulers = [config.scheduler for config in strategy.lr_scheduler_configs]
    for stepper in (*strategy.optimizers, *strategy._lightning_optimizers, *schedulers):
        patches.set(stepper, "step", call_closure)
    patches.set(module, "manual_backward", lambda loss, *args, **kwargs: loss.backward(*args, **kwargs))
