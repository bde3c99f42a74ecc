"""Lends outputs and attributes that steps create to a rank without a client, if its ``on_train_epoch_end`` fails."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any

import torch.distributed as dist

from lightning_fed.federation.clients.placement import host_mask
from lightning_fed.federation.clients.plain_form import restored, to_plain
from lightning_fed.federation.clients.values import ABSENT, equal
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.module_state.snapshot import Snapshot
from lightning_fed.second_pass import without_metrics


def run_with_results(local: LocalStep, hook: Callable[[], None]) -> bool:
    """Run the hook; a collective call. Returns whether that took another rank's results.

    They serve only a second attempt, since a hook that works without them may add up those of all ranks.
    """
    bank, results = local.bank, results_of_another_rank(local)
    if not results:
        hook()
        return False
    snapshot, calls, was_written = Snapshot(), collective_calls(), bank.is_written()
    snapshot.add(local.module)
    undo = snapshot.restore, bank.training.entries.restorer(), local.schedulers.snapshot()
    try:
        hook()
    except Exception:
        if calls is None or collective_calls() != calls or bank.is_written() != was_written:
            raise
    else:
        return False
    for restore in undo:
        restore()
    with without_metrics(local.module, nullcontext()):  # the other rank updates them with these outputs
        run_again(local, hook, results)
    if collective_calls() != calls:
        warnings.warn(
            "A rank had no sampled client, so its on_train_epoch_end ran with another rank's outputs, which the hook's "
            "collective calls may count twice. Log in training_step with on_epoch=True, or update a metric there.",
            stacklevel=1,
        )
    return True


def results_of_another_rank(local: LocalStep) -> dict[str, Any]:
    """Those of the first rank that has any, as plain values; nothing if this one has its own. A collective call."""
    ranks, own = local.federation.ranks, local.bank.own
    created = {name: place for name, place in own.places.items() if own.value_of(None, name) is ABSENT}
    places = (results := own.results()) | {name: place for name, place in created.items() if place.get() is not ABSENT}
    mine = 2 * (bool(results) + bool(own.num_results())) or int(bool(places))  # 2: only a history
    have = ranks.gather_plain(mine)
    if min(have) == max(have):
        return {}
    lent = {}
    for name, place in places.items() if ranks.global_rank == have.index(max(have)) else ():
        with suppress(TypeError):
            lent[name] = to_plain(place.get(), {}), host_mask(place.get())
    lent = ranks.gather_files(lent)
    return {} if mine == max(have) else {name: value for name, value in lent.items() if name not in places}


def run_again(local: LocalStep, hook: Callable[[], None], results: dict[str, Any]) -> None:
    """What the hook does not clear is taken back afterwards."""
    own = local.bank.own
    own.add_named(results)
    places = [own.places[name] for name in results if name in own.places]
    before = [place.get() for place in places]
    for place in places:
        plain, on_host = results[place.name]
        place.put(restored(plain, {}, on_host, local.device))
    lent = [place.get() for place in places]
    hook()
    for place, earlier, value in zip(places, before, lent):
        if equal(place.get(), value):
            place.put(earlier)


def collective_calls() -> int | None:
    """Their number so far, if the backend counts them."""
    with suppress(AttributeError, RuntimeError):
        return int(dist.group.WORLD._get_sequence_number_for_group())  # type: ignore[union-attr]
    return None
