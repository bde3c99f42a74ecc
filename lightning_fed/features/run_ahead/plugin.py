"""Selected for sequential clients whose model is not small, or is kept in host memory."""

from __future__ import annotations

from lightning_fed.features.run_ahead.step import RunningAhead
from lightning_fed.federation.strategy import FederatedStrategy


def overrides(strategy: FederatedStrategy) -> list[type]:
    return [RunningAhead]
