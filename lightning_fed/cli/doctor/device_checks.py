"""Checks of results on one device. Each returns its finding, or raises."""

from __future__ import annotations

import os
import tempfile
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from lightning_fed import DFedSAMStrategy, FedDynStrategy
from lightning_fed._lightning import Callback, LightningModule, Trainer, WandbLogger
from lightning_fed.checks import first_line
from lightning_fed.cli.doctor.cluster import Cluster
from lightning_fed.cli.doctor.workload import AUTOCAST, Learner, Unavailable, Workload, mlp, require, verify


def require_precision(cluster: Cluster, precision: str) -> None:
    if cluster.accelerator == "cuda" and precision == "bf16-mixed":
        require(torch.cuda.is_bf16_supported(), "this GPU does not support bfloat16")


def check_precision(cluster: Cluster, precision: str) -> str:
    require_precision(cluster, precision)

    def check_dtype(net: nn.Module, inputs: Any, output: Tensor) -> None:
        verify(output.dtype == AUTOCAST.get(precision, torch.float32), f"the network computes in {output.dtype}")

    def network() -> nn.Module:
        net = mlp()
        net.register_forward_hook(check_dtype)
        return net

    workload = Workload(cluster, network, precision=precision)
    return workload.federated().verify_same(workload.plain(), 0.03 if precision in AUTOCAST else 1e-3)


def check_compiled(cluster: Cluster, mode: str | None = None) -> str:
    try:
        torch.compile(lambda x: x.sin() + 1, mode=mode)(torch.ones(2, device=cluster.accelerator))
    except Exception as error:
        raise Unavailable(f"torch.compile also fails without a federation: {first_line(error)}") from error
    compiled = Workload(cluster, learner=lambda net, lr: torch.compile(Learner(net, lr), mode=mode))
    return compiled.federated().verify_same(Workload(cluster).plain())


def check_reused_outputs(cluster: Cluster) -> str:
    """Every step returns its loss in the same memory, as a CUDA graph does."""
    memory = torch.zeros((), device=cluster.accelerator)

    class Reusing(Learner):
        def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
            loss = super().training_step(batch, batch_idx).clone()
            loss.data = memory.copy_(loss.detach())
            return loss

    return Workload(cluster, learner=Reusing).federated().verify_same(Workload(cluster).plain())


class Recurrent(nn.Module):
    """An RNN that can move its weights to new storage in every step: through cuDNN, and by assignment."""

    def __init__(self, moves: bool = False, dropout: float = 0.0) -> None:
        super().__init__()
        self.rnn, self.head, self.moves = nn.RNN(6, 8, 2, batch_first=True, dropout=dropout), nn.Linear(8, 3), moves

    def forward(self, sequences: Tensor) -> Any:
        if self.moves:
            self.rnn.flatten_parameters()
            self.head.weight.data = self.head.weight.data.clone()
        return self.head(self.rnn(sequences)[0][:, -1])


def check_replaced_storage(cluster: Cluster) -> str:
    """Also with a single client, because switching between clients can hide stale weights."""
    for clients in (2, 1):
        control = Workload(cluster, Recurrent, shape=(2, 6), clients=clients)
        moving = replace(control, network=partial(Recurrent, moves=True))
        finding = moving.federated(mu=1.0).verify_same(control.plain(mu=1.0), 0.01)  # cuDNN may use TF32
        for kind in (partial(FedDynStrategy, alpha=1.0), partial(DFedSAMStrategy, rho=0.5)):
            moving.federated(kind=kind).verify_same(control.federated(kind=kind), 0.01)
    return finding


def check_alignment(cluster: Cluster) -> str:
    offsets: list[int] = []

    class Recording(Learner):
        def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
            offsets.extend(parameter.data_ptr() % 16 for parameter in self.parameters())
            return super().training_step(batch, batch_idx)

    workload = Workload(cluster, learner=Recording)
    workload.plain()
    expected = sorted({*offsets})
    offsets.clear()
    workload.federated()
    found = sorted({*offsets})
    return verify(found == expected, f"parameter addresses modulo 16: {found}; plain loop: {expected}")


def check_wandb(cluster: Cluster) -> str:
    """A resumed fit continues its run. It logs offline, so it needs no account and uploads nothing."""
    import wandb

    class Saving(Callback):
        def on_train_end(self, trainer: Trainer, module: LightningModule) -> None:
            trainer.save_checkpoint(path)

    ids = []
    with tempfile.TemporaryDirectory() as directory:
        path = os.path.join(directory, "doctor.ckpt")
        for rounds, resume in ((1, None), (2, path)):
            logger = WandbLogger(save_dir=directory, mode="offline")
            workload = Workload(cluster, rounds=rounds, settings={"logger": logger})
            try:
                history = workload.federated(Saving(), resume=resume)
                ids.append(logger.experiment.id)
            finally:
                wandb.finish()
                wandb.teardown()
    control = Workload(cluster).plain()
    del control.losses[: Workload.steps]
    return verify(ids[0] == ids[1], f"run {ids[0]} resumed as {ids[1]}; {history.verify_same(control)}")
