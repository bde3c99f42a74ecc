"""Selected by ``on_peer_loss="drop"``, which has no effect on a single rank."""

from __future__ import annotations

from lightning_fed.features.fault_tolerance.checkpoints import LeaderCheckpointing, PeerDisk, PeerSiteCheckpointing
from lightning_fed.features.fault_tolerance.connection import PeerConnection, PeerSiteConnection
from lightning_fed.features.fault_tolerance.consensus import PeerSiteConsensus, SharedDataConsensus
from lightning_fed.features.fault_tolerance.epoch_length import UnknownEpochLength
from lightning_fed.features.fault_tolerance.extension import FaultTolerance
from lightning_fed.features.fault_tolerance.setup import (
    LeaderEvaluation,
    LeaderLoaders,
    PeerSetup,
    PeerSiteSetup,
    PeerSources,
)
from lightning_fed.features.fault_tolerance.shared_data import SharedData
from lightning_fed.features.fault_tolerance.sites.extension import FaultTolerantSites
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.strategy import FederatedStrategy


def configure(strategy: FederatedStrategy) -> None:
    if (ranks_per_client := strategy.ranks_per_client) > 1 and strategy.federation.policy.data != "own":
        raise ValueError(
            f"ranks_per_client={ranks_per_client} averages gradients across ranks at every step, which is not "
            "supported with on_peer_loss='drop' on shared data. Use ranks_per_client=1, on_peer_loss='raise', or "
            "data='own'."
        )


def check_run(strategy: FederatedStrategy) -> None:
    if strategy.is_elastic and not strategy.supports_fault_tolerance:
        raise ValueError(
            f"{type(strategy).__name__} does not declare fault tolerance (supports_fault_tolerance), which "
            "on_peer_loss='drop' requires. Use on_peer_loss='raise', and resume from a checkpoint after a failure."
        )


def overrides(strategy: FederatedStrategy) -> list[type]:
    if not strategy.is_elastic:
        return []
    if strategy.federation.policy.data == "own":
        return [
            PeerSiteConnection,
            PeerSiteConsensus,
            PeerSiteSetup,
            PeerSiteCheckpointing,
            PeerDisk,
            FaultTolerantSites,
            UnknownEpochLength,
        ]
    of_leader = LeaderCheckpointing, LeaderLoaders, LeaderEvaluation
    return [PeerConnection, SharedDataConsensus, PeerSetup, PeerDisk, PeerSources, UnknownEpochLength, *of_leader]


def extensions(strategy: FederatedStrategy) -> list[Extension]:
    kind = FaultTolerance if strategy.federation.policy.data == "own" else SharedData
    return [kind(strategy.federation)] if strategy.is_elastic else []
