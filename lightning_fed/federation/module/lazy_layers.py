"""Initializes lazy layers, whose shapes are needed to allocate the client models, by a dry run of one training step."""

from __future__ import annotations

from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.parameter import is_lazy

from lightning_fed._lightning import LightningModule


def initialize_lazy_layers(module: LightningModule, client: int) -> None:
    """Run ``training_step`` on one minibatch if the module has lazy layers, and keep only their initialization.

    Args:
        module: in a Trainer, on its device.
        client: one whose data this rank can read.
    """
    lazy = [part for part in module.modules() if has_lazy_tensors(part)]
    loaded = [part for part in module.modules() if awaits_first_input(part) and not has_lazy_tensors(part)]
    if not lazy and not loaded:
        return
    from lightning_fed.federation.module.dry_run import dry_run, first_minibatch, training_losses

    if (batch := first_minibatch(module, client)) is None:
        return
    values = {each: each.detach().clone() for part in loaded for each in own_tensors(part)}
    with dry_run(module, batch, keeps=lazy + loaded) as batch:
        try:
            training_losses(module, batch)
        except Exception as error:  # the rest of the step may need what later hooks prepare
            if any(map(has_lazy_tensors, lazy)):
                raise ValueError(
                    f"{type(module).__name__}.training_step failed in the dry run that initializes its lazy layers, "
                    f"before on_fit_start ({error!r}). Run one forward pass in configure_model or __init__."
                ) from error
    for tensor, value in values.items():
        tensor.data.copy_(value)
    for part in lazy:
        if isinstance(part, _NormBase) and not has_lazy_tensors(part):
            part.reset_running_stats()


def has_lazy_tensors(part: nn.Module) -> bool:
    return any(map(is_lazy, own_tensors(part)))


def awaits_first_input(part: nn.Module) -> bool:
    """Loading gives a lazy layer its shapes, but its first call still removes a hook and may change its class."""
    return bool(part._forward_pre_hooks) and hasattr(type(part), "initialize_parameters")


def own_tensors(part: nn.Module) -> list[Tensor]:
    return [*part.parameters(recurse=False), *part.buffers(recurse=False)]
