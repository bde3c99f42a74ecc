"""Checks of clients that span two ranks. Both ranks call each function."""

from __future__ import annotations

import os
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from lightning_fed import GossipStrategy
from lightning_fed._lightning import Callback, LightningModule, Trainer
from lightning_fed.cli.doctor.cluster import Cluster
from lightning_fed.cli.doctor.device_checks import require_precision
from lightning_fed.cli.doctor.performance import peak_bytes
from lightning_fed.cli.doctor.training import shared_directory
from lightning_fed.cli.doctor.workload import Learner, Workload, flat_weights, mlp, verify, verify_close
from lightning_fed.federation.exchange.process_groups import communication_device
from lightning_fed.federation.exchange.ranks import Ranks

BLOCKS, WIDTH = 16, 64
SHARDED: dict[str, Any] = {"ranks_per_client": 2, "shard_client": True}


def check_skipped_layers(cluster: Cluster) -> str:
    """Each rank uses another expert. DDP then repeats the same minibatches."""
    batches = []

    class Experts(nn.ModuleList):
        def forward(self, features: Tensor) -> Any:
            return self[cluster.rank](features)

    class Recording(Learner):
        def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
            batches.append(batch)
            return super().training_step(batch, batch_idx)

    workload = Workload(cluster, lambda: Experts([mlp(), mlp()]), Recording, clients=1, rounds=1)
    update, device = workload.federated(ranks_per_client=2).update, batches[0][0].device
    control = workload.build()[0].to(device)
    start, optimizer = flat_weights(control), control.configure_optimizers()
    ddp = nn.parallel.DistributedDataParallel(control.net, find_unused_parameters=True)
    for features, labels in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(ddp(features), labels).backward()
        optimizer.step()
    first, second = Ranks(cluster.rank, 2, device).gather_plain(update.tolist())
    verify(first == second, "the ranks of one client end with different weights")
    return "equal ranks; " + verify_close("the update against DDP", update, flat_weights(control) - start, 1e-4)


def check_sharded_precision(cluster: Cluster) -> str:
    """Counts the whole weight matrices that autograd keeps alive after a forward pass."""
    require_precision(cluster, "bf16-mixed")
    held = []

    class Counting(Learner):
        def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
            saved = []

            def save(tensor: Tensor) -> Tensor:
                saved.append(tensor)
                return tensor

            with torch.autograd.graph.saved_tensors_hooks(save, lambda tensor: tensor):
                loss = super().training_step(batch, batch_idx)
            storages = [tensor.untyped_storage() for tensor in saved if tensor.numel() == WIDTH**2]
            held.append(len({storage.data_ptr() for storage in storages if storage.nbytes()}))
            return loss

    workload = Workload(cluster, partial(mlp, WIDTH, BLOCKS), Counting, clients=2, rounds=1, precision="bf16-mixed")
    update, sharded = workload.federated(**SHARDED).update, max(held)
    error = verify_close("the update", update, workload.plain().update, 0.05)
    return verify(sharded <= 2 < held[-1], f"{sharded} blocks stay whole (limit 2); plain loop: {held[-1]}; {error}")


def check_sharded_timeout(cluster: Cluster) -> str:
    seconds = []

    class Reading(Callback):
        def on_train_start(self, trainer: Trainer, module: Any) -> None:
            group = module.device_mesh["data_parallel"].get_group()
            backend = group._get_backend(communication_device(module.device, group))  # torch has no public getter
            seconds.append(backend.options._timeout.total_seconds())

    Workload(cluster, clients=1, rounds=1).federated(Reading(), **SHARDED)
    finding = f"FSDP's group waits {seconds[0]:g} s; requested: {cluster.timeout:g} s"
    return verify(abs(seconds[0] - cluster.timeout) < 0.01, finding)


def check_sharded_saving(cluster: Cluster) -> str:
    """Client models in host memory must not all move to the GPU for a checkpoint."""
    peaks = []

    class Saving(Callback):
        def on_train_epoch_end(self, trainer: Trainer, module: LightningModule) -> None:
            with shared_directory(trainer, None) as directory:
                peaks.append(peak_bytes(partial(trainer.save_checkpoint, os.path.join(directory, "doctor.ckpt"))))

    workload = Workload(cluster, partial(mlp, 512, 2), clients=8, rounds=1, steps=1)
    size = workload.federated(Saving(), kind=GossipStrategy, rows_device="cpu", **SHARDED).update.nbytes
    copies = peaks[0] / size
    return verify(copies <= 2, f"saving takes {copies:.1f} model copies on the GPU (limit 2); the rank's clients are 4")
