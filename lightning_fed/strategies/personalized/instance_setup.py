"""Adds FedIns's pool to a module, for training or from a checkpoint."""

from __future__ import annotations

import glob
import io
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy as shallow_copy
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any, cast

import torch
from torch import nn
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.modules.conv import _ConvNd
from torch.optim.swa_utils import AveragedModel

from lightning_fed._lightning import StochasticWeightAveraging, WeightAveraging, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.checks import check_counts, check_names
from lightning_fed.compat.storage import upgrade_checkpoint
from lightning_fed.federation.checkpoints.durable_files import followed, path_of, read_mapped
from lightning_fed.strategies.personalized.head import Head
from lightning_fed.strategies.personalized.instance_hooks import InstanceHooks
from lightning_fed.strategies.personalized.instance_pool import InstancePool, entry_of

POOL = "fedins_pool"  # its name inside the head, where optimizers that train the head find it
AVERAGING = WeightAveraging, StochasticWeightAveraging
PAIRING = "update_parameters", "transfer_weights", "_swap_models", "_copy_average_to_current"  # their methods


class PoolSettings:
    """The arguments of :class:`~lightning_fed.FedInsStrategy` that describe its pool."""

    def __init__(self, pool_size: int, top_k: int, head: Head, layers: str | list[str]) -> None:
        check_counts(pool_size=pool_size, top_k=top_k)
        if top_k > pool_size:
            raise ValueError(f"{top_k=} exceeds {pool_size=}. Lower top_k, or enlarge the pool.")
        self.layers: list[Any] = [*layers] if isinstance(layers, (list, tuple)) and layers else [layers]
        for pattern in self.layers:
            check_names(layers=pattern)
        self.pool_size, self.top_k, self.head = pool_size, top_k, head

    def add_to(
        self, module: nn.Module, seed: int, stored_head: str | None = None, *, stored: Mapping[str, int] | None = None
    ) -> InstancePool:
        """The module's pool, which is created unless an earlier fit or a checkpoint has given it one."""
        if (pool := pool_of(module)) is None:
            head = self.head if stored_head is None else Head(glob.escape(stored_head))
            head.find(module, needs_body=False, kind="linear")
            layers = adaptable_layers(module, head.linear, self.layers) if stored is None else stored
            path = next(name for name, layer in module.named_modules() if layer is head.linear)
            for copy in averaged_copies(module):
                add_pool(copy, cast(nn.Linear, copy.get_submodule(path)), layers, self.pool_size, self.top_k, seed)
            return add_pool(module, head.linear, layers, self.pool_size, self.top_k, seed)
        if (found := (len(pool.keys), pool.top_k)) != (self.pool_size, self.top_k):
            raise ValueError(f"The module already has a pool with (pool_size, top_k)={found}. Pass these values.")
        return pool


def averaged_copies(module: nn.Module) -> list[nn.Module]:
    """Those that weight averaging callbacks have made, whose tensors they pair with the module's by position."""
    callbacks = getattr(getattr(module, "_trainer", None), "callbacks", ())
    averages = [each._average_model for each in callbacks if isinstance(each, AVERAGING)]
    return [each.module if isinstance(each, AveragedModel) else each for each in averages if each is not None]


def hide_copied_pools(module: nn.Module, patches: Patches) -> None:
    """Keep weight averaging from seeing the pools of copied heads, which its own, older copy of the module lacks."""

    def without_them(average: nn.Module, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        paired = {name for name, layer in average.named_modules() if POOL in layer._modules}
        with Patches() as hidden:
            for name, layer in [*module.named_modules()]:
                if POOL in layer._modules and name not in paired:
                    hidden.set(layer, "_modules", {key: each for key, each in layer._modules.items() if key != POOL})
            return function(*args, **kwargs)

    for callback in getattr(getattr(module, "_trainer", None), "callbacks", ()):
        if isinstance(callback, AVERAGING) and (average := callback._average_model) is not None:
            wrapper = partial(without_them, average.module if isinstance(average, AveragedModel) else average)
            for owner in (callback, average):
                patches.hide_from_copies(owner)
                for name in filter(partial(hasattr, owner), PAIRING):
                    patches.wrap(owner, name, wrapper)


def channels_of(layer: nn.Module) -> tuple[int, int] | None:
    """The number of a layer's output channels and their dimension; None if it cannot be adapted."""
    if isinstance(layer, nn.Linear):
        return layer.out_features, -1
    if isinstance(layer, (nn.LayerNorm, nn.RMSNorm)):  # timm's LayerNorm2d has its channels first
        return layer.normalized_shape[-1], 1 if type(layer).__name__.endswith("2d") else -1
    if isinstance(layer, nn.GroupNorm):
        return layer.num_channels, 1
    if isinstance(layer, _NormBase):
        return layer.num_features, 1
    return (layer.out_channels, 1) if isinstance(layer, _ConvNd) else None


def adaptable_layers(module: nn.Module, head: nn.Module, patterns: Sequence[str]) -> list[str]:
    """The names of the linear, convolutional and normalization layers in or below the patterns, except the head."""
    names = [name for name, layer in module.named_modules() if layer is not head and channels_of(layer)]
    matched: set[str] = set()
    for pattern in patterns:
        if not (found := {name for name in names if fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")}):
            raise ValueError(
                f"layers={pattern!r} matches no linear, convolutional or normalization layer of "
                f"{type(module).__name__} besides its head. Choose among names such as {names[:5]}."
            )
        matched |= found
    return [name for name in names if name in matched]


def stored_widths(module: nn.Module, head_name: str, state: Mapping[str, Any]) -> dict[str, int]:
    """By name, those of the layers that the pool in a state dict adapts. A hook may have removed some since."""
    names, prefix = {entry_of(name): name for name, _ in module.named_modules()}, f"{head_name}.{POOL}.scales."
    widths = {key.removeprefix(prefix): value.shape[1] for key, value in state.items() if key.startswith(prefix)}
    return {names.get(entry, entry[1:]): width for entry, width in widths.items()}


def pool_of(module: nn.Module) -> InstancePool | None:
    """The pool that a module has been given."""
    return next((each for each in module.modules() if isinstance(each, InstancePool)), None)


def pooled_head(state: Iterable[str]) -> str | None:
    """The name of the head that has a pool in a state dict."""
    return next((name.removesuffix(f".{POOL}.keys") for name in state if name.endswith(f".{POOL}.keys")), None)


def without_copied_pools(state: dict[str, Any], module: nn.Module) -> dict[str, Any]:
    """A hook that copies the head copies its pool too, which a new module's copy and a weight average's lack."""
    state = shallow_copy(state)  # with its metadata
    while head := pooled_head(state.keys() - module.state_dict().keys()):
        rank_zero_warn(f"{head!r} is a copy of the head, and is loaded without its FedIns pool.")
        for name in [name for name in state if name.startswith(f"{head}.{POOL}.")]:
            del state[name]
    own = module.state_dict()
    while pooled_head(state) and (head := pooled_head(own.keys() - state.keys())):
        rank_zero_warn(f"{head!r} is a copy of the head, and keeps its FedIns pool, which the checkpoint lacks.")
        state.update({name: value for name, value in own.items() if name.startswith(f"{head}.{POOL}.")})
    return state


def add_pool(
    module: nn.Module, head: nn.Linear, layers: Iterable[str], size: int, top_k: int, seed: int = 0
) -> InstancePool:
    """Freeze a module, and give it a pool that all later calls use. ``layers`` may be :func:`stored_widths`."""
    stored = {**layers} if isinstance(layers, Mapping) else {}
    if removed := stored.keys() - dict(module.named_modules()):
        rank_zero_warn(f"The FedIns pool adapts {sorted(removed)[:5]}, but this module has no such layers.")
    channels = {name: x for name in layers if name not in removed and (x := channels_of(module.get_submodule(name)))}
    module.requires_grad_(False)
    with torch.inference_mode(False):
        pool = InstancePool(head, stored | {name: width for name, (width, _) in channels.items()}, size, top_k, seed)
    head.add_module(POOL, pool)
    pool.hooks = InstanceHooks(module, head, pool, {name: dim for name, (_, dim) in channels.items()})
    return pool


def load_fedins[AnyModule: nn.Module](module: AnyModule, checkpoint: str | Path) -> AnyModule:
    """Load a model that :class:`~lightning_fed.FedInsStrategy` has trained, with its pool, for inference.

    Args:
        module: a new instance of the class that was trained, which is changed in place.
        checkpoint: path of the run's checkpoint, or of a file from ``export_client``.

    Returns:
        The module in evaluation mode. Its ``forward`` and its steps adapt to each instance.

    Raises:
        ValueError: if the checkpoint has no pool.
    """
    state = upgrade_checkpoint(read_mapped(followed(path_of(checkpoint))), checkpoint).get("state_dict", {})
    if (head_name := pooled_head(state)) is None:
        raise ValueError(f"{str(checkpoint)!r} has no FedIns pool. Load it with load_from_checkpoint instead.")
    if pool_of(module) is not None:
        raise ValueError(f"This {type(module).__name__} already has a FedIns pool. Pass a new instance.")
    add_stored_pool(module, head_name, state)
    module.load_state_dict(without_copied_pools(state, module), strict=getattr(module, "strict_loading", True))
    return module.eval()


def add_stored_pool(module: nn.Module, head_name: str, state: Mapping[str, Any]) -> None:
    """Give a module a pool into which that of a state dict can be loaded."""
    head, prefix = module.get_submodule(head_name), f"{head_name}.{POOL}"
    layers = stored_widths(module, head_name, state)
    assert isinstance(head, nn.Linear)
    add_pool(module, head, layers, len(state[f"{prefix}.keys"]), int(state[f"{prefix}.saved_top_k"]))


def packed_pool(module: nn.Module) -> bytes:
    """The pool's part of a module's state dict, in a form that outlives this process."""
    state = {name: value.cpu().clone() for name, value in module.state_dict().items() if f".{POOL}." in name}
    torch.save(state, file := io.BytesIO())
    return file.getvalue()


def unpack_pool(module: nn.Module, packed: bytes) -> None:
    """Inverse of :func:`packed_pool`."""
    state = torch.load(io.BytesIO(packed), weights_only=True)
    if (head_name := pooled_head(state)) is not None and pool_of(module) is None:
        add_stored_pool(module, head_name, state)
        module.load_state_dict(state, strict=False)
