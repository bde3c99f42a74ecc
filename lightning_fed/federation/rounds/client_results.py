"""Gathers the clients' evaluation results from all ranks, and logs their summaries."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import chain
from operator import itemgetter
from typing import Any

from lightning_fed._lightning import LightningModule
from lightning_fed._lightning.direct_logs import plain_log
from lightning_fed.federation.rounds.client_metrics import ClientValues, personal_summary
from lightning_fed.federation.rounds.client_steps import ClientSteps


class ClientResults:
    """The per-client results of one Trainer call.

    Args:
        steps: has what this rank's clients have logged.
        ids: of the clients in the evaluation data, by number.
        by_id: receives each client's values, by name and id.

    Attributes:
        of_clients: each client's value, by the name under which their mean was logged last.
    """

    def __init__(self, steps: ClientSteps, ids: Mapping[int, str], by_id: dict[str, dict[str, Any]]) -> None:
        self.federation, self.module = steps.federation, steps.module
        self._steps, self._ids, self.by_id = steps, ids, by_id
        self.of_clients: dict[str, dict[int, float]] = {}

    def id_of(self, client: int) -> str:
        """A client's id in the training data, or else in the evaluation data, or else its number."""
        known = self.federation.data.ids or ()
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
        for ending, value in summarize(logged).items():
            plain_log(self.module)(name + ending, float(value), on_epoch=True, add_dataloader_idx=False, batch_size=1)

    def _gather(self, source: str, mine: list[Any]) -> Iterable[Any]:
        return self.federation.ranks.gather_plain(mine)

    def _gather_clients(self, source: str) -> dict[str, ClientValues]:
        """By name, the value and the number of samples of each client of any rank; a collective call."""
        gathered = self._gather(source, self._steps.take_values())
        by_name: dict[str, ClientValues] = {}
        logged = sorted(chain.from_iterable(gathered), key=itemgetter(0))
        weighted = {name for _, name, _, count, _ in logged if count}  # the others are NaN, as in Lightning
        for client, name, value, count, reduction in (each for each in logged if each[3] or each[1] not in weighted):
            values, samples, _ = by_name.setdefault(name, ClientValues({}, {}, reduction))
            values[client], samples[client] = value, count or 1.0
        return by_name


def metric_name(name: str) -> str:
    """The user's name for an entry of ``ClientResults.of_clients``."""
    return re.sub(r"/(clients_mean|global_model)$", "", name).replace("/own_split_mean", "/own_split")


def epoch_results(module: LightningModule) -> dict[str, Any]:
    """Lightning's record of each value that has been logged for this epoch."""
    results: Any = module.trainer._results
    return {result.meta.name: result for _, result in results.valid_items() if result.meta.on_epoch}
