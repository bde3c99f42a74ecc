"""Selected by ``shard_client=True``."""

from __future__ import annotations

from lightning_fed.features.sharding.checkpoints import ShardedCheckpointing, ShardedConsensus, ShardedWriter
from lightning_fed.features.sharding.extension import ShardedClients, ShardedSetup
from lightning_fed.features.sharding.gradients import ShardedBackward, ShardedLocalStep
from lightning_fed.features.sharding.lockstep import ShardedEvaluation
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.strategy import FederatedStrategy


def configure(strategy: FederatedStrategy) -> None:
    """Raise a ValueError if ``shard_client=True`` has no ranks to shard over, or the algorithm needs whole models."""
    if not strategy.declares("supports_sharding"):
        raise ValueError(
            f"{type(strategy).__name__} does not declare that it can work on shards of models, which "
            "shard_client=True requires. Use FedAvg, DiLoCo, gossip or DFedSAM, or set supports_sharding = True in a "
            "class that works elementwise."
        )
    if strategy.ranks_per_client == 1:
        raise ValueError(
            "shard_client=True shards a client over its ranks, but ranks_per_client=1. Set it to 2 or more."
        )
    if strategy.federation.policy.data == "own":
        raise ValueError("shard_client=True needs a common process group and folder, unlike data='own'. Remove one.")


def overrides(strategy: FederatedStrategy) -> list[type]:
    training = ShardedSetup, ShardedLocalStep, ShardedBackward, ShardedEvaluation
    return [*training, ShardedConsensus, ShardedCheckpointing, ShardedWriter]


def extensions(strategy: FederatedStrategy) -> list[Extension]:
    return [ShardedClients(strategy.federation, strategy._timeout)]
