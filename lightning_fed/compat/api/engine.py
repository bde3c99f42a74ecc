"""Engine classes with the constructors that they had at their old import paths."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from lightning_fed.checks import given
from lightning_fed.federation import federation
from lightning_fed.federation.clients import logs
from lightning_fed.federation.plan import sampler
from lightning_fed.federation.plan.participation import FullParticipation
from lightning_fed.federation.steps import local_step
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.federation.trainer import companion, processes


class Companion(companion.Companion):
    replaced_by = f"{companion.__name__}.Companion"

    def __init__(self, strategy: FederatedStrategy) -> None:
        super().__init__(strategy.fit)


class LocalStep(local_step.LocalStep):
    replaced_by = f"{local_step.__name__}.LocalStep"

    def __init__(self, strategy: FederatedStrategy, module: Any) -> None:
        super().__init__(strategy.federation, module)


class ClientLogs(logs.ClientLogs):
    replaced_by = f"{logs.__name__}.ClientLogs"

    def __init__(
        self,
        module: Any,
        on_step: bool,
        on_epoch: bool,
        per_client: bool = False,
        entries: Any = None,
        last_step: Any = None,
        resumed_step: Any = None,
        _step_values: Any = None,
        _batch: Any = None,
        _clients: Sequence[int] = (),
        _suffix: str = "",
    ) -> None:
        kept = given(entries=entries, last_step=last_step, resumed_step=resumed_step, _step_values=_step_values)
        kept.update(_batch=_batch, _clients=_clients, _suffix=_suffix)
        super().__init__(module, on_step, on_epoch, per_client, **kept)


class ClientBatchSampler(sampler.ClientBatchSampler):
    replaced_by = f"{sampler.__name__}.ClientBatchSampler"

    def __init__(
        self,
        shards: Sequence[np.ndarray],
        clients: range,
        work: Any,
        participation: Any,
        seed: int,
        rounds_per_epoch: int,
        next_position: Callable[[], tuple[int, int]],
        takes_part: Callable[[int], bool] = lambda round: True,
        share_of: Callable[[np.ndarray], np.ndarray] | None = None,
    ) -> None:
        def cohorts_of(round: int) -> list[np.ndarray]:
            return [participation.cohort(round, len(shards), seed)]

        super().__init__(shards, clients, work, cohorts_of, seed, rounds_per_epoch, next_position, takes_part, share_of)


class FederationProcesses(processes.FederationProcesses):
    replaced_by = f"{processes.__name__}.FederationProcesses"

    def __init__(
        self: Any,
        num_clients: int | None,
        ranks_per_client: int,
        process_group_backend: str | None,
        timeout: float,
        start_method: Any,
        on_peer_loss: Any,
        ping_timeout: float,
    ) -> None:
        own = federation.Federation(self, federation.Policy(), FullParticipation())
        super().__init__(
            own, num_clients, ranks_per_client, process_group_backend, timeout, start_method, on_peer_loss, ping_timeout
        )
