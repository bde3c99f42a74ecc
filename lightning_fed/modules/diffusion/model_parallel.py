"""What a diffusion module does under Lightning's ``ModelParallelStrategy``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor
from torch.optim import Adam, AdamW, Optimizer, RAdam

from lightning_fed._lightning import (
    LightningModule,
    ModelParallelStrategy,
    StochasticWeightAveraging,
    WeightAveraging,
    rank_zero_warn,
)
from lightning_fed.fsdp import sharded_parts
from lightning_fed.modules.diffusion.denoisers.sharding import broadcast, shard_network


def is_model_parallel(module: LightningModule) -> bool:
    """Whether the module's Trainer, if it has one, shards it."""
    return module._trainer is not None and isinstance(module._trainer.strategy, ModelParallelStrategy)


class ModelParallelHook:
    """Overrides a hook under ``ModelParallelStrategy`` only; elsewhere Lightning finds the inherited one.

    Lightning acts on the mere presence of ``configure_model``: ``WeightAveraging``, for one, warns of it.
    """

    def __init__(self, hook: Callable[[Any], None]) -> None:
        self.hook = hook

    def __set_name__(self, owner: type, name: str) -> None:
        self.owner, self.name = owner, name

    def __get__(self, module: LightningModule | None, owner: type | None = None) -> Callable[..., None]:
        if module is not None and is_model_parallel(module):
            return self.hook.__get__(module)
        return getattr(super(self.owner, owner if module is None else module), self.name)


def data_parallel_mesh(module: LightningModule) -> DeviceMesh:
    """The ranks over which weights are sharded.

    Raises:
        ValueError: if the strategy asks for tensor parallelism.
    """
    mesh = module.device_mesh
    assert mesh is not None
    if (size := mesh["tensor_parallel"].size()) > 1:
        raise ValueError(
            f"tensor_parallel_size={size}, but {type(module).__name__} does not support tensor parallelism: use "
            f"ModelParallelStrategy(data_parallel_size={mesh.size()}, tensor_parallel_size=1)."
        )
    return mesh["data_parallel"]


def shard_networks(module: LightningModule, networks: Mapping[str, nn.Module]) -> None:
    """Shard a module's networks, unless they are sharded already; a collective call.

    Raises:
        ValueError: before anything is sharded, if the Trainer's settings or the networks do not allow it.
    """
    mesh = data_parallel_mesh(module)
    for callback in module.trainer.callbacks:  # type: ignore[attr-defined]
        if isinstance(callback, (WeightAveraging, StochasticWeightAveraging)):
            raise ValueError(
                f"{type(callback).__name__} copies the module, which ModelParallelStrategy shards: remove the callback "
                "and set ema_decay."
            )
    owners: dict[nn.Parameter, str] = {}
    for name, network in networks.items():
        for parameter in network.parameters():
            if parameter.is_meta:
                raise ValueError(
                    f"{name} is on the meta device and has no weights to shard: build the module without "
                    "init_module(empty_init=True)."
                )
            if (owner := owners.setdefault(parameter, name)) != name:
                raise ValueError(
                    f"{owner} and {name} share parameters, but ModelParallelStrategy shards each of them by itself: "
                    "give one of them a copy."
                )
    for network in networks.values():
        if not sharded_parts(network):
            shard_network(network, mesh)
    broadcast(module.buffers(), mesh)


def prepare_optimizers(module: LightningModule) -> None:
    """Let the optimizers of a sharded module be saved exactly, and synchronize its buffers as DDP does.

    Raises:
        ValueError: if a trainable parameter is not sharded, so that each rank would train its own.
    """
    for name, parameter in module.named_parameters():
        if parameter.requires_grad and not isinstance(parameter, DTensor):
            raise ValueError(
                f"the parameter {name} is not sharded, so ModelParallelStrategy would not average its gradients: put "
                "it into a submodule, and end a configure_model of your own with super().configure_model()."
            )
    mesh = data_parallel_mesh(module)
    for optimizer in module.trainer.optimizers:
        if isinstance(optimizer, (Adam, AdamW, RAdam)) and not optimizer.state:
            create_state(optimizer)
        if module.automatic_optimization:  # under manual optimization DDP leaves each rank its own buffers
            optimizer.register_step_post_hook(lambda *_: broadcast(module.buffers(), mesh))


def warn_of_inexact_resume(module: LightningModule) -> None:
    """Name what a sharded module's checkpoint lacks. Modules with manual optimization seed each of their steps."""
    norms = [part for part in module.modules() if isinstance(part, nn.modules.batchnorm._BatchNorm)]
    has_own_statistics = module.trainer.world_size > 1 and any(n.training and n.track_running_stats for n in norms)
    if module.automatic_optimization or has_own_statistics:
        missing = "the random state" if module.automatic_optimization else "each rank's BatchNorm statistics"
        rank_zero_warn(f"{type(module).__name__} does not resume exactly: as under DDP, checkpoints lack {missing}.")


def create_state(optimizer: Optimizer) -> None:
    """Give every trainable parameter Adam's state before the first step, all zeros.

    Saving an optimizer without state would make it take a step, which shifts its bias correction; and a checkpoint
    cannot be loaded if it lacks the state of a parameter that never had a gradient.
    """
    rates = [group["lr"] for group in optimizer.param_groups]
    for group in optimizer.param_groups:
        group["lr"] = 0.0
        for parameter in group["params"]:
            parameter.grad = torch.zeros_like(parameter) if parameter.requires_grad else None
    optimizer.step()
    optimizer.zero_grad()
    for group, rate in zip(optimizer.param_groups, rates):
        group["lr"] = rate
    for state in optimizer.state.values():
        for value in state.values():
            value.zero_()


def check_single_file(checkpoint: object) -> None:
    """Refuse the folder of a distributed checkpoint, which only ``ModelParallelStrategy`` can load.

    Raises:
        ValueError: naming the two ways to get a single file.
    """
    if isinstance(checkpoint, (str, Path)) and Path(checkpoint, "meta.pt").is_file():
        raise ValueError(
            f"{str(checkpoint)!r} is a distributed checkpoint: convert it to one file as docs/diffusion/sharding.md "
            "shows, or train under ModelParallelStrategy(save_distributed_checkpoint=False)."
        )
