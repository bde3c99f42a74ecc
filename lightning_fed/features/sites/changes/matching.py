"""Matches the sites of a run with those of its checkpoint: by roster name, or else by what each has on its own disk.

A site's *origin* is its index in the checkpoint; a new site has None.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from lightning_fed.features.sites.folders import is_common_folder
from lightning_fed.federation.checkpoints.resuming import FederationCheckpoint
from lightning_fed.federation.federation import Federation
from lightning_fed.hub.membership import current_membership, site_name

SITES_KEY = "site_membership"  # optional, in the ordinary file
Origins = list[int | None]


def roster_names() -> list[str] | None:
    membership = current_membership()
    return None if membership is None else [*membership.roster.names]


def local_origins(saved: FederationCheckpoint, names: list[str] | None, federation: Federation) -> Origins:
    """The origins as far as this site can tell without communicating; its own is certain.

    Raises:
        ValueError: if the checkpoint is another site's, or does not tell which part is this site's.
    """
    site, count, blocks = federation.exchange.host, federation.num_clients, saved.header["blocks"]
    is_own, is_same_size = len(blocks) == 1, len(saved.header["turns"]) == count
    if names and (current := roster_names()):
        origins = [names.index(name) if name in names else None for name in current]
        if is_own and origins[site] != blocks[0][0]:
            raise ValueError(
                f"The checkpoint {str(saved.path)!r} belongs to {names[blocks[0][0]]}, but this site is "
                f"{current[site]}. Resume each site from its own disk, and start a new site with an empty folder."
            )
        return origins
    if is_same_size and (not is_own or blocks[0][0] == site):
        return [*range(count)]
    if not is_own or is_common_folder(saved.path.parent):
        raise ValueError(
            f"The sites have changed since {str(saved.path)!r} was saved, but they share its folder and have no roster "
            "names, so their states cannot be matched. Resume with the original sites and give each its own `dirpath`, "
            "then change the sites."
        )
    return [blocks[0][0] if other == site else None for other in range(count)]


def copied_checkpoint(first: int, second: int) -> ValueError:
    return ValueError(
        f"{site_name(first)} and {site_name(second)} have copies of the same site's checkpoint. Resume each site from "
        "its own disk, and start a new site with an empty folder."
    )


def require_known_sites(federation: Federation, reports: dict[int, Any]) -> None:
    """Raise a ValueError if two sites have the same state, or a site without a checkpoint is not new."""
    origins = [report and report["origin"] for report in reports.values()]
    known, current = next(filter(None, reports.values())), roster_names()
    for site, origin in enumerate(origins):
        if origin is not None and (first := origins.index(origin)) != site:
            raise copied_checkpoint(first, site)
        if known["names"] and current:
            is_known, fix = current[site] in known["names"], "remove it from the roster"
        else:
            is_known = site < known["count"] and site not in origins
            fix = "resume without it. To replace a site, first save a checkpoint without the old one"
        if origin is None and is_known:
            ranks = federation.ranks
            rounds = {
                ranks.name(ranks.site_of.index(k)): [each["round"]] if each else [] for k, each in reports.items()
            }
            raise ValueError(
                f"No checkpoint is complete on all disks; these are the rounds of each: {rounds}. {site_name(site)} "
                f"took part before: pass its ckpt_path, restore its files from a backup, or {fix}."
            )


def renumber(saved: FederationCheckpoint, origins: Origins, site: int) -> None:
    """Make a checkpoint look as if the present sites had saved it."""

    def reordered(values: Sequence[Any], default: Any) -> list[Any]:
        return [default if origin is None else values[origin] for origin in origins]

    header, origin = saved.header, origins[site]
    header.update({name: reordered(header[name], 0) for name in ("turns", "sent_bytes")}, cohorts=None)
    header.update(blocks=[(site, site + 1)], hosts=len(origins))
    header["settings"]["num_clients"] = len(origins)
    header["sources"] = {**header["sources"], "sizes": reordered(header["sources"]["sizes"], None)}
    for rate, steps in header.get("accountants", {}).items():
        header["accountants"][rate] = reordered(steps, 0) if isinstance(steps, list) else steps
    saved.renumbered = None if origin is None else (origin, site)
    saved.has_other_sites = True
