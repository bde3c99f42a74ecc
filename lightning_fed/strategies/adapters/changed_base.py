"""Keeps checkpoints and peft's ``save_pretrained`` from losing what a strategy adds to the frozen base weights."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any, override

import torch
from torch import nn

from lightning_fed._lightning import Trainer, TrainerFn
from lightning_fed.strategies.adapters.lora import LoraStrategy
from lightning_fed.strategies.adapters.lora_layers import Lora, lora_layers

BASE_FILE = "base_weights.pt"


class ChangedBase(LoraStrategy):
    """Saves the base weights wherever the adapters are saved."""

    @override
    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: str | Path, storage_options: Any = None) -> None:
        if "state_dict" in checkpoint:
            checkpoint["state_dict"].update(missing_bases(checkpoint["state_dict"], self._connected_module))
        super().save_checkpoint(checkpoint, filepath, storage_options)

    @override
    def load_model_state_dict(self, checkpoint: Mapping[str, Any], strict: bool = True) -> None:
        super().load_model_state_dict(checkpoint, strict)
        save_base_too(self._connected_module)

    @override
    def _take_worker_results(self, trainer: Trainer, results: dict[str, Any]) -> None:
        super()._take_worker_results(trainer, results)
        if trainer.state.fn == TrainerFn.FITTING:
            save_base_too(trainer.lightning_module)


def check_writable(module: nn.Module, loras: list[Lora]) -> None:
    """Raise a ValueError unless a small residual can be added to each base weight, and to nothing else."""
    uses = [id(parameter) for layer in module.modules() for parameter in layer.parameters(recurse=False)]
    for lora in loras:
        if lora.base.dtype not in (torch.float32, torch.float64) or type(lora.base) is not nn.Parameter:
            raise ValueError(
                f"The base weight of {lora.name!r} is a {type(lora.base).__name__} in {lora.base.dtype}, which would "
                "round the residual away. Load the model in float32 (mixed precision works), or use FlexLoRAStrategy."
            )
        if uses.count(id(lora.base)) > 1:
            raise ValueError(
                f"The base weight of {lora.name!r} is tied to another layer, which the residual would change too. "
                "Remove it from target_modules, or untie the weights."
            )


def missing_bases(state: Mapping[str, Any], module: nn.Module) -> dict[str, Any]:
    """The base weights that a state dict lacks although it has their adapters, as if a hook has kept only those."""
    bases = {id(lora.base) for lora in lora_layers(module) if lora.a in state}
    return {name: each.detach() for name, each in module.named_parameters() if id(each) in bases and name not in state}


def save_base_too(module: nn.Module) -> None:
    """From now on, let the outermost models with a ``save_pretrained`` also save the base weights of LoRA layers."""
    if hasattr(type(module), "save_pretrained") and hasattr(module, "peft_config"):
        module.save_pretrained = partial(save_with_base, module)  # type: ignore[assignment]
        return
    for child in module.children():
        save_base_too(child)


def save_with_base(model: Any, save_directory: str | Path, *args: Any, **kwargs: Any) -> None:
    """Save the adapter as usual, and the base weights beside it."""
    type(model).save_pretrained(model, save_directory, *args, **kwargs)
    bases = {id(lora.base) for lora in lora_layers(model)}
    if bases and kwargs.get("is_main_process", True):
        path = Path(save_directory) / BASE_FILE
        torch.save({name: each.detach().cpu() for name, each in model.named_parameters() if id(each) in bases}, path)
        warnings.warn(
            "FedEx-LoRA has changed the base weights, so the adapter alone is not the trained model. After "
            f"from_pretrained, call model.load_state_dict(torch.load({str(path)!r}), strict=False).",
            stacklevel=2,
        )
