"""Selected by a roster, or by ``secure_aggregation=True``."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from importlib.util import find_spec
from typing import Any

from lightning_fed._lightning.patches import Patches
from lightning_fed.features.hub_transport.backend.group import hub_group
from lightning_fed.features.hub_transport.early_stops import remember_early_stop
from lightning_fed.features.hub_transport.masking_checks import CohortCheck, check_masked_run, check_masked_strategy
from lightning_fed.features.hub_transport.start import HubStart, unlimited_barrier
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.federation.trainer.launchers import DATA_CONNECTOR, TrainerCall
from lightning_fed.hub.membership import current_membership


class HubCall(TrainerCall):
    def run(self, call: Callable[[], Any]) -> Any:
        if self.federation.policy.data != "own":
            raise ValueError(
                "This program was launched with --roster, where each site trains on its own data. Pass data='own' to "
                f"{type(self.trainer.strategy).__name__}, or run it without --roster to simulate the sites."
            )
        result = super().run(partial(self._patched, call))
        if (group := hub_group()) is not None:  # a forked process ends without running exit handlers
            group.router.flush(group.router.timeout)
        return result

    def _patched(self, call: Callable[[], Any]) -> Any:
        with Patches() as patches:
            remember_early_stop(self.trainer, self.federation, patches)
            barrier = DATA_CONNECTOR._InfiniteBarrier
            patches.set(DATA_CONNECTOR, "_InfiniteBarrier", lambda: unlimited_barrier() if hub_group() else barrier())
            return call()


def configure(strategy: FederatedStrategy) -> None:
    if strategy.federation.policy.secure_aggregation:
        check_masked_strategy(strategy)


def check_run(strategy: FederatedStrategy) -> None:
    if strategy.federation.policy.secure_aggregation:
        strategy._check_constraints()
        check_masked_run(strategy)


def overrides(strategy: FederatedStrategy) -> Iterator[type]:
    if current_membership() is not None:
        yield from (HubCall, HubStart)
    if strategy.federation.policy.secure_aggregation and find_spec("cryptography"):  # else `check_run` refuses
        from lightning_fed.features.hub_transport.masked_exchange import MaskedExchange

        yield MaskedExchange


def extensions(strategy: FederatedStrategy) -> list[Extension]:
    is_masked = strategy.federation.policy.secure_aggregation and strategy.world_size > 1
    return [CohortCheck(strategy.federation, strategy._connected_module.trainer)] if is_masked else []
