"""The ranks on which the checks run: those of torchrun or SLURM, or one per device of this node."""

from __future__ import annotations

import os
from dataclasses import dataclass

from lightning_fed._lightning import (
    ClusterEnvironment,
    LightningEnvironment,
    SLURMEnvironment,
    TorchElasticEnvironment,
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


def launched_cluster() -> Cluster | None:
    """The ranks that torchrun or srun has started, or None."""
    if TorchElasticEnvironment.detect():
        devices, ranks, rank = (int(os.environ[name]) for name in ("LOCAL_WORLD_SIZE", "WORLD_SIZE", "RANK"))
        return Cluster(TorchElasticEnvironment, devices, ranks // devices, rank)
    if SLURMEnvironment.detect() and "SLURM_STEP_ID" in os.environ:  # a batch script without srun has no step
        nodes, ranks, rank = (int(os.environ[f"SLURM_{name}"]) for name in ("NNODES", "NTASKS", "PROCID"))
        return Cluster(SLURMEnvironment, ranks // nodes, nodes, rank) if ranks > 1 else None
    return None
