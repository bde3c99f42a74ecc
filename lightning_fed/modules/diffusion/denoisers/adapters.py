"""Adapters (LoRA) that `peft` has put into a network: merged where plain weights are wanted, kept in checkpoints.

`peft` is only needed where there are adapters.
"""

from __future__ import annotations

import copy
import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from safetensors import safe_open
from safetensors.torch import load, save_file
from torch import nn
from torch._dynamo import OptimizedModule

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.modules.diffusion.denoisers.sharding import check_not_sharded

# Of a network's configuration, beside what diffusers has there.
ADAPTER_KEY = "_adapter"
SCALES_KEY = "_scales"  # in an adapter's setting, if it has been given another weight than 1
LOADED_BY_DIFFUSERS = {"LORA", "LOKR"}  # from a file of an adapter alone


def adapted_network(module: nn.Module) -> nn.Module:
    """The network with adapters inside of a ``PeftModel``; any other module is returned as it is.

    Raises:
        ValueError: if it is wrapped by ``torch.compile``, under which its weights have other names.
    """
    if isinstance(module, OptimizedModule):
        raise ValueError(
            f"the {type(module._orig_mod).__name__} is wrapped by torch.compile(network), which diffusers does not "
            "recognize: call network.compile() instead, which compiles it in place."
        )
    return module.get_base_model() if hasattr(module, "get_base_model") else module  # type: ignore[operator]


def adapter_setting(network: nn.Module) -> dict[str, Any]:
    """What :func:`add_adapter` makes a like adapter of, in plain values; empty for a network without one.

    Raises:
        ValueError: if the network has several adapters, or one that is switched off: which are in use, their
            configurations do not tell.
    """
    adapters: Mapping[str, Any] = getattr(network, "peft_config", {})
    if adapters and any(layer.disable_adapters for layer in adapter_layers(network)):
        raise ValueError(
            f"the network's adapter {min(adapters)!r} is switched off. Call enable_adapters(), or use a network "
            "without it."
        )
    if len(adapters) > 1:
        raise ValueError(
            f"the network has the adapters {sorted(adapters)}, but only one can be trained and saved. Merge the "
            "others first."
        )
    # Sets and enumerations, of which checkpoints that load safely know nothing.
    setting = {name: json.loads(json.dumps(config.to_dict(), default=sorted)) for name, config in adapters.items()}
    for name, config in setting.items():
        if scales := changed_scales(network, name, 0.5 if config.get("use_rslora") else 1.0):
            config[SCALES_KEY] = scales
    return setting


def changed_scales(network: Any, name: str, power: float) -> dict[str, float]:
    """By layer, the scales of a LoRA adapter that are not ``alpha / r^power``, as after ``set_adapters``."""
    return {
        path: float(layer.scaling[name])
        for path, layer in network.named_modules()
        if name in getattr(layer, "lora_alpha", ())
        and not math.isclose(layer.scaling[name], layer.lora_alpha[name] / layer.r[name] ** power)
    }


def plain_adapter(setting: Mapping[str, Any]) -> dict[str, Any] | None:
    """Of what :func:`adapter_setting` returns, what its weights depend on; None if there is no adapter."""
    names = ("peft_type", "r", "lora_alpha", "use_rslora", "target_modules", "rank_pattern", "alpha_pattern")
    for config in setting.values():
        return {name: config[name] for name in names if config.get(name)}
    return None


def add_adapter(network: nn.Module, setting: Mapping[str, Any]) -> None:
    """Put a new adapter into a network, and freeze all else.

    Args:
        network: without adapters.
        setting: what :func:`adapter_setting` has returned.
    """
    if not setting:
        return
    try:
        import peft
    except ImportError as error:
        raise ValueError("the network was trained with an adapter: install peft to load it.") from error
    for name, config in setting.items():
        arguments = {key: value for key, value in config.items() if key != SCALES_KEY}
        peft.inject_adapter_in_model(peft.PeftConfig.from_peft_type(**arguments), network, name)
        for path, scale in config.get(SCALES_KEY, {}).items():
            layer: Any = network.get_submodule(path)
            layer.scaling[name] = scale


def save_adapter(network: nn.Module, folder: str | Path) -> None:
    """Write the adapter of a network by diffusers' ``save_lora_adapter``, which not all of its models have themselves.

    Raises:
        ValueError: if there is none, or diffusers could not load it, or ``folder`` is a file.
    """
    from diffusers.loaders.lora_base import LORA_WEIGHT_NAME_SAFE
    from diffusers.loaders.peft import PeftAdapterMixin

    if not (setting := adapter_setting(network)):
        raise ValueError(f"the network, {type(network).__name__}, has no adapter: use save_pretrained.")
    names, kinds = (
        [*setting],
        {str(getattr(config["peft_type"], "value", config["peft_type"])) for config in setting.values()},
    )
    if unknown := kinds - LOADED_BY_DIFFUSERS:
        raise ValueError(
            f"the adapter has the peft type {min(unknown)}, which diffusers cannot load. Use save_pretrained to merge "
            "it into the weights."
        )
    if Path(folder).is_file():
        raise ValueError(f"folder={str(folder)!r} is a file: name a folder.")
    PeftAdapterMixin.save_lora_adapter(network, folder, adapter_name=names[0])
    if isinstance(network, PeftAdapterMixin):
        name_part(Path(folder, LORA_WEIGHT_NAME_SAFE), "unet" if "UNet" in type(network).__name__ else "transformer")


def warn_of_other_weights(network: nn.Module) -> None:
    """Warn of trained weights that loading the adapter's file would not restore."""
    from diffusers.loaders.peft import PeftAdapterMixin

    restored = ["lora_", "lokr_"]
    if not isinstance(network, PeftAdapterMixin):  # peft loads the file, and reads more of it than diffusers
        (config,) = adapter_setting(network).values()
        restored += ["modules_to_save"] if config.get("bias", "none") == "none" else ["modules_to_save", "bias"]
    trained = [name for name, weight in network.named_parameters() if weight.requires_grad]
    if others := [name for name in trained if not any(part in name for part in restored)]:
        rank_zero_warn(
            f"Weights outside the adapter are trained, such as {others[0]}, and diffusers cannot restore them from "
            "its file. Use save_pretrained."
        )


def name_part(file: Path, part: str) -> None:
    """Say in an adapter's file which part of a pipeline it is for: ``load_lora_weights`` passes over all else."""
    from diffusers.loaders.lora_base import LORA_ADAPTER_METADATA_KEY

    with safe_open(file, "pt") as opened:
        metadata = opened.metadata()
    settings, weights = (
        {f"{part}.{name}": value for name, value in named.items()}
        for named in (json.loads(metadata[LORA_ADAPTER_METADATA_KEY]), load(file.read_bytes()))
    )
    save_file(weights, file, {**metadata, LORA_ADAPTER_METADATA_KEY: json.dumps(settings)})


def merged_copy(network: nn.Module) -> nn.Module:
    """A copy with plain weights, which draws the same images: adapters are added to the layers that they adapt."""
    from diffusers.utils import recurse_remove_peft_layers

    check_not_sharded(network, "copying a network")
    network = copy.deepcopy(network)
    if hasattr(network, "peft_config"):
        from peft.utils.other import ModulesToSaveWrapper

        for layer in adapter_layers(network):
            if not layer.disable_adapters:
                layer.merge()
        recurse_remove_peft_layers(network)
        # Layers that were trained as a whole beside the adapter.
        for name, layer in [*network.named_modules()]:
            if isinstance(layer, ModulesToSaveWrapper):
                is_used = layer.active_adapters and not layer.disable_adapters
                used = layer.modules_to_save[layer.active_adapters[0]] if is_used else layer.original_module
                network.set_submodule(name, used)
        del network.peft_config
    return network


def adapter_layers(network: nn.Module) -> list[Any]:
    """The layers that `peft` has put an adapter into."""
    from peft.tuners.tuners_utils import BaseTunerLayer

    return [layer for layer in network.modules() if isinstance(layer, BaseTunerLayer)]
