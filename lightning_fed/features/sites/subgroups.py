"""The process groups within and between sites."""

from __future__ import annotations

from datetime import timedelta
from typing import NamedTuple, cast

import torch.distributed as dist

from lightning_fed.federation.exchange.process_groups import default_group, message_group, own_subgroup, subgroups
from lightning_fed.federation.plan.layout import Layout


class SiteGroups(NamedTuple):
    """Two process groups of a site's ranks.

    Attributes:
        training: for gradients and metrics; usually NCCL on GPUs.
        relay: a gloo group in which they wait for what the first rank receives from other sites. NCCL is unsuitable:
            its watchdog ends a process that waits longer than the timeout, and it may not notice a dead rank before.
    """

    training: dist.ProcessGroup
    relay: dist.ProcessGroup


def site_groups(layout: Layout, backend: str, timeout: timedelta | None) -> tuple[dist.ProcessGroup, SiteGroups]:
    """The group of the sites' first ranks, and the groups of this rank's site, which trains on ``backend``; collective.

    Only first ranks may use the former.
    """
    sites = [list(layout.ranks_of(site)) for site in range(layout.num_hosts)]
    known, key = subgroups.setdefault(default_group(), {}), ("first ranks", layout.site_ranks, timeout)
    between_sites, relay_backend = "gloo" if message_group() is None else str(dist.get_backend()), "gloo"
    if between_sites != "gloo" and [dist.get_rank()] in sites:
        backend = relay_backend = between_sites  # gloo would listen on a port even for a single rank
    if key not in known:
        group = dist.new_group([ranks[0] for ranks in sites], timeout=timeout, backend=between_sites)
        known[key] = cast(dist.ProcessGroup, group)
    training, relay = own_subgroup(sites, timeout, backend), own_subgroup(sites, timeout, relay_backend, "relay")
    return known[key], SiteGroups(training, relay)


def groups_of_single_site(timeout: timedelta) -> SiteGroups:
    """The groups of a site whose ranks form the default process group, and which last as long; collective."""
    known = subgroups.setdefault(default_group(), {})
    if "relay" not in known:
        known["relay"] = cast(dist.ProcessGroup, dist.new_group(timeout=timeout, backend="gloo"))
    return SiteGroups(default_group(), known["relay"])


def abort_groups() -> None:
    """End all process groups without the other ranks, for which NCCL's orderly shutdown would wait."""
    if dist.is_initialized():
        dist.distributed_c10d._abort_process_group()
