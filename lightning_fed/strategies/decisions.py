"""What a strategy reads from the module when a run begins, and keeps for the whole run."""

from __future__ import annotations

from collections.abc import Callable

from lightning_fed.federation.strategy import FederatedStrategy


def decided[Value](
    strategy: FederatedStrategy, key: str, decide: Callable[[], Value | None], unrecorded: Value
) -> Value | None:
    """A plain value that all ranks share and that checkpoints store; a collective call, for ``prepare``.

    Args:
        strategy: of the run.
        key: the value's name among the stored settings.
        decide: called in a new run. The result of the first rank that does not return None counts.
        unrecorded: the value for a checkpoint without it.
    """
    value: Value | None
    if strategy._resume is not None:
        value = strategy._resume.header["settings"].get(key, unrecorded)
    elif key in strategy._settings and strategy.fit.has_clients_of(strategy._connected_module):
        value = strategy._settings[key]
    else:
        value = decide()
    ranks = strategy.federation.ranks
    value = next((each for each in ranks.lockstep.gather_plain(value) if each is not None), value)
    value = strategy._settings[key] = next(iter(ranks.first_entered(key, value).values()), value)
    return value
