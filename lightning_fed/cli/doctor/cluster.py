"""The ranks on which the checks run: those of torchrun or SLURM, or one per device of this node."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from lightning_fed import FederatedStrategy
from lightning_fed._lightning import (
    ClusterEnvironment,
    LightningEnvironment,
    SLURMEnvironment,
    TorchElasticEnvironment,
    Trainer,
)


class SingleProcess(LightningEnvironment):
    """One process on its own, whichever launcher has started it."""

    def local_rank(self) -> int:
        return 0

    def node_rank(self) -> int:
        return 0

    def teardown(self) -> None:
        """Keep the launcher's environment variables."""


@dataclass(frozen=True)
class Cluster:
    """Where a Trainer runs; by default in one CPU process."""

    environment: type[ClusterEnvironment] = SingleProcess
    devices: int = 1
    num_nodes: int = 1
    rank: int = 0
    accelerator: str = "cpu"
    backend: str | None = None
    timeout: float = 120.0

    @property
    def world_size(self) -> int:
        return self.devices * self.num_nodes

    def join(self, rank: int, port: int) -> Cluster:
        """Make this process one of the ranks that the command has started on this node."""
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), NODE_RANK="0", LOCAL_RANK=str(rank))
        return replace(self, rank=rank)

    def strategy(self, kind: Callable[..., FederatedStrategy], **options: Any) -> FederatedStrategy:
        options.update(cluster_environment=self.environment(), process_group_backend=self.backend)
        return kind(seed=0, timeout=self.timeout, **options)

    def trainer(self, strategy: FederatedStrategy | None, **settings: Any) -> Trainer:
        """A Trainer on these ranks; plain Lightning if there is no strategy."""
        return Trainer(
            strategy=strategy or "auto",
            plugins=None if strategy else self.environment(),
            accelerator=self.accelerator,
            devices=self.devices,
            num_nodes=self.num_nodes,
            default_root_dir=os.path.dirname(__file__),  # on SLURM, Lightning resumes from any hpc_ckpt file in here
            **settings,
        )


def launched_cluster() -> Cluster | None:
    """The ranks that torchrun or srun has started, or None."""
    if TorchElasticEnvironment.detect():
        devices, ranks, rank = (int(os.environ[name]) for name in ("LOCAL_WORLD_SIZE", "WORLD_SIZE", "RANK"))
        return Cluster(TorchElasticEnvironment, devices, ranks // devices, rank)
    if SLURMEnvironment.detect() and "SLURM_STEP_ID" in os.environ:  # a batch script without srun has no step
        nodes, ranks, rank = (int(os.environ[f"SLURM_{name}"]) for name in ("NNODES", "NTASKS", "PROCID"))
        return Cluster(SLURMEnvironment, ranks // nodes, nodes, rank) if ranks > 1 else None
    return None
