"""Selected by a ``WandbLogger``."""

from __future__ import annotations

from lightning_fed.features.wandb_logging.adapter import WandbLogging
from lightning_fed.federation.strategy import FederatedStrategy


def overrides(strategy: FederatedStrategy) -> list[type]:
    return [WandbLogging]
