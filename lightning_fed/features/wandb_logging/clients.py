"""The per-client table of a W&B run."""

from __future__ import annotations

import re
from collections import defaultdict
from typing import Any

import numpy as np

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.fit import Fit

MAX_ROWS = 10_000  # as many as W&B keeps in a run's own copy of a table


def is_private(federation: Federation) -> bool:
    """Whether differential privacy is on; it covers neither a client's size nor its participation."""
    return getattr(federation.algorithm, "privacy", None) is not None


def samples_of_clients(federation: Federation) -> list[int | None]:
    """Each client's number of training samples; None for an endless stream, or a site that has never started."""
    samples: list[int | None] = [*map(len, federation.shards)]
    if (sources := federation.sources) is not None:
        is_counted = [size["samples"] is not None for size in sources.sizes for _ in size["batches"]]
        samples = [count if is_known else None for count, is_known in zip(samples, is_counted)]
    if federation.ranks.are_sites and (peers := federation.peers) is not None:
        published = peers.published("sizes")  # also by sites that joined late, whose shards here are placeholders
        for site in range(federation.layout.num_hosts):
            for place, client in enumerate(federation.layout.clients_of(site)):
                counts = published[site][place]["samples"] if site in published else None
                samples[client] = counts[0] if counts else None
    return samples


def listed_clients(federation: Federation) -> list[int]:
    """At most ``MAX_ROWS`` clients in ascending order, preferring those that have trained most often."""
    if federation.num_clients > MAX_ROWS:
        rank_zero_warn(f"W&B: the table lists the {MAX_ROWS} of {federation.num_clients} clients that trained most.")
    return sorted(np.argsort(-np.asarray(federation.turns), kind="stable")[:MAX_ROWS].tolist())


def client_table(fit: Fit, trainer: Trainer) -> tuple[list[str], list[list[Any]]]:
    """Column names, and one row per listed client with its size, its communication and its latest metrics."""
    federation = fit.federation
    layout, clients = federation.layout, listed_clients(federation)

    def listed(values: Any) -> dict[int, Any]:
        return {client: values[client] for client in clients}

    columns: dict[str, dict[int, Any]] = defaultdict(dict, client=dict(zip(clients, clients)))
    if federation.client_ids is not None:
        columns["id"] = listed(federation.client_ids)
    if federation.ranks.are_sites:
        columns["site"] = {client: site for site in range(layout.num_hosts) for client in layout.clients_of(site)}
    columns["samples"] = listed(samples_of_clients(federation))
    # In the other cases, turns also count rounds in which a client did not train, or count a round several times.
    if not (federation.ranks.is_elastic or federation.data.legacy_data_order or len(federation.algorithm.phases) > 1):
        columns["rounds_trained"] = listed(federation.turns.tolist())
    columns["bytes_sent"] = listed(federation.exchange.sent_bytes.tolist())
    for name, value in trainer.callback_metrics.items():
        if (found := re.fullmatch(r"(.+)/(client|site)_(\d+)", name)) is None:
            continue
        if found[2] == "client":
            columns[found[1]][int(found[3])] = float(value)
        elif federation.ranks.are_sites and int(found[3]) < layout.num_hosts:
            columns[f"{found[1]}/site"] |= dict.fromkeys(layout.clients_of(int(found[3])), float(value))
    for name, values in fit.evaluation.of_clients.items():
        columns[name.removesuffix("/clients_mean").replace("/own_split_mean", "/own_split")] = values
    return [*columns], [[column.get(client) for column in columns.values()] for client in clients]
