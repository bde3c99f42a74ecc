"""Gathers the clients' evaluation results from all ranks, and logs their summaries."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial
from itertools import chain
from operator import itemgetter
from typing import Any

from lightning_fed.features.sites.logs import SiteLogs
from lightning_fed.federation.rounds.client_metrics import ClientValues, personal_summary
from lightning_fed.federation.rounds.client_steps import ClientSteps


class ClientResults:
    """The per-client results of one Trainer call.

    Args:
        steps: has what this rank's clients have logged.
        sites: combines the values of sites with their own data.
        ids: of the clients in the evaluation data, by number.
        by_id: receives each client's values, by name and id.

    Attributes:
        of_clients: each client's value, by the name under which their mean was logged last.
    """

    def __init__(
        self, steps: ClientSteps, sites: SiteLogs, ids: Mapping[int, str], by_id: dict[str, dict[str, Any]]
    ) -> None:
        self.federation, self.module, self.sites = steps.federation, steps.module, sites
        self._steps, self._ids, self.by_id = steps, ids, by_id
        self.of_clients: dict[str, dict[int, float]] = {}

    def id_of(self, client: int) -> str:
        """A client's id in the training data, or else in the evaluation data, or else its number."""
        known = self.federation.training_ids or ()
        return known[client] if client < len(known) else self._ids.get(client, str(client))

    def publish_clients(self, mean: str, minimum: str, maximum: str) -> None:
        """Log mean, minimum and maximum over clients under the user's names with these endings."""
        endings = {mean: "/clients_mean", minimum: "/clients_min", maximum: "/clients_max"}
        endings["/new_clients"] = "/new_clients"

        def summarize(logged: ClientValues) -> dict[str, float]:
            summary = personal_summary(logged, self.federation.num_clients)
            return {ending: summary[key] for ending, key in endings.items() if key in summary}

        for name, logged in self._gather_clients(f"clients{mean}").items():
            self.record(name + mean, logged.values)
            self._log(name, logged, summarize)

    def publish_personal(self) -> None:
        """Log the clients' values on their own data."""
        federation = self.federation
        for name, logged in self._gather_clients("clients").items():
            self.record(f"{name}/clients_mean", logged.values)
            first_new = federation.num_trained if federation.has_bank else max(logged.values) + 1
            self._log(name, logged, partial(personal_summary, first_new=first_new))

    def record(self, name: str, values: dict[int, float]) -> None:
        """Keep each client's value of a name."""
        if not self.module.trainer.sanity_checking:
            self.of_clients[name] = values
            self.by_id[metric_name(name)] = {self.id_of(client): value for client, value in values.items()}

    def _log(self, name: str, logged: ClientValues, summarize: Callable[[ClientValues], dict[str, float]]) -> None:
        """Log the summary of all clients and, with sites, that of each site's clients."""
        by_ending, ranks = summarize(logged), self.federation.ranks
        if ranks.are_sites:
            for site in sorted({*ranks.site_of} - self.sites.reports.absent):
                clients = self.federation.layout.clients_of(site)
                if values := {client: value for client, value in logged.values.items() if client in clients}:
                    summary = summarize(logged._replace(values=values))
                    by_ending |= {f"{ending}/site_{site}": value for ending, value in summary.items()}
            self.sites.mark_combined(name + ending for ending in by_ending)
        for ending, value in by_ending.items():
            self.module.log(name + ending, float(value), on_epoch=True, add_dataloader_idx=False, batch_size=1)

    def _gather_clients(self, source: str) -> dict[str, ClientValues]:
        """By name, the value and the number of samples of each client of any rank; a collective call."""
        mine = self._steps.take_values()
        ranks = self.federation.ranks
        gathered = self.sites.reports.gather(source, mine).values() if ranks.are_sites else ranks.gather_plain(mine)
        by_name: dict[str, ClientValues] = {}
        for client, name, value, count, reduction in sorted(chain.from_iterable(gathered), key=itemgetter(0)):
            values, samples, _ = by_name.setdefault(name, ClientValues({}, {}, reduction))
            values[client], samples[client] = value, count
        return by_name


def metric_name(name: str) -> str:
    """The user's name for an entry of ``ClientResults.of_clients``."""
    return re.sub(r"/(clients_mean|global_model)$", "", name).replace("/own_split_mean", "/own_split")
