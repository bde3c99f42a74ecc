"""Runs a step of the user's module before the clients exist, and undoes its effects."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from lightning_fed._lightning import DummyLogger, LightningModule, TrainerFn, is_param_in_hook_signature
from lightning_fed._lightning.patches import Patches
from lightning_fed.data.client_loaders import ClientLoaders, minibatches
from lightning_fed.federation.data.training_data import WholeData, request_whole
from lightning_fed.federation.plan.sources.loaders import is_map_style, members_of
from lightning_fed.federation.plan.sources.state import stream_generators
from lightning_fed.federation.steps.direct_calls import call_closure
from lightning_fed.module_state.outside_state import OutsideState
from lightning_fed.module_state.snapshot import Snapshot, is_writable, restore_tensor, untracked
from lightning_fed.second_pass import muted_loggers, transferred, unlogged


@contextmanager
def dry_run(
    module: LightningModule, batch: Any, *, keeps: Collection[nn.Module] = (), plans_rounds: bool = True
) -> Iterator[Any]:
    """Yield the minibatch as a step gets it; afterwards restore it and the module, but not the global generators.

    Args:
        module: in a Trainer, on its device.
        batch: from :func:`first_minibatch`.
        keeps: layers that are not restored.
        plans_rounds: False raises an error in code that would, as ``estimated_stepping_batches`` does.
    """
    trainer, snapshot = module.trainer, Snapshot(skip={id(part) for part in keeps if part is not module})
    snapshot.add((module, batch))
    snapshot.add_dict(vars(trainer.strategy))
    snapshot.add_dict(vars(trainer))
    with Patches() as stack:
        stack.set(trainer, "callbacks", [*vars(trainer)["callbacks"]])
        stack.callback(snapshot.restore)
        stack.callback(OutsideState(module, (), ()).clear_new_caches)  # which may hold a substitute's values
        for parameter in filter(is_writable, snapshot.parameters):  # the device may have no room for a second model
            data = untracked(parameter)
            stack.callback(restore_tensor, parameter, data, data.to("cpu", copy=True), parameter.requires_grad)
        stack.callback(module.zero_grad)
        trainer.loggers = [DummyLogger() for _ in trainer.loggers]
        if not plans_rounds:
            stack.set(trainer.fit_loop, "setup_data", reject_planning)
        batch = transferred(module, batch)
        silenced = [unlogged(part) for part in module.modules() if isinstance(part, LightningModule)]
        silenced.append(muted_loggers(module))
        for context in (*silenced, torch.enable_grad(), trainer.precision_plugin.train_step_context()):
            stack.enter_context(context)
        yield batch


def reject_planning() -> None:
    raise RuntimeError("The rounds cannot be planned before the strategy has found the module's layers.")


def training_losses(module: LightningModule, batch: Any) -> Any:
    """Inside :func:`dry_run`, the loss that ``training_step`` returns, or those that it backpropagates itself."""
    if module.automatic_optimization:
        output = call_step(module.training_step, batch)
        return output.get("loss") if isinstance(output, Mapping) else output
    losses = []

    def backward(loss: Tensor, *args: Any, **kwargs: Any) -> None:
        losses.append(loss)
        loss.backward(*args[:1], **kwargs | {"retain_graph": True})

    with Patches() as patches:
        module.trainer.strategy.setup_optimizers(module.trainer)
        use_idle_optimizers(module, patches)
        patches.set(module, "manual_backward", backward)
        call_step(module.training_step, batch)
    return losses[0] if len(losses) == 1 else losses


def call_step(step: Callable[..., Any], batch: Any) -> Any:
    return step(batch, 0) if is_param_in_hook_signature(step, "batch_idx", min_args=2) else step(batch)


def first_minibatch(module: LightningModule, client: int) -> Any:
    """A minibatch of this Trainer call, read without advancing the loader; None for an iterator."""
    loop = getattr(module.trainer, f"{TrainerFn(module.trainer.state.fn).value}_loop")
    data = request_whole(loop._data_source.dataloader)
    while isinstance(data, WholeData):
        data = data.data
    loader = data.loader(client) if isinstance(data, ClientLoaders) else data
    position = Snapshot()
    position.add(stream_generators(loader))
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
    """Let the steps of optimizers and schedulers change nothing."""
    strategy = module.trainer.strategy
    schedulers = [config.scheduler for config in strategy.lr_scheduler_configs]
    for stepper in (*strategy.optimizers, *strategy._lightning_optimizers, *schedulers):
        patches.set(stepper, "step", call_closure)
