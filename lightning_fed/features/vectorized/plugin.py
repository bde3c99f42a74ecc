"""Selected by a ``clients_per_step`` other than 1."""

from __future__ import annotations

from lightning_fed.features.vectorized.joint_step import VectorizedJointStep
from lightning_fed.federation.strategy import FederatedStrategy


def overrides(strategy: FederatedStrategy) -> list[type]:
    return [VectorizedJointStep]
