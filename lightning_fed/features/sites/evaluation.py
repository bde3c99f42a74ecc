"""Each site evaluates on its own data, and its values are weighted by its samples."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.features.sites.logs import SiteLogs
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.sources.loaders import batch_size_of
from lightning_fed.federation.rounds.client_metrics import ClientValues
from lightning_fed.federation.rounds.client_results import ClientResults
from lightning_fed.federation.rounds.evaluation import Evaluation, suffix_of
from lightning_fed.federation.rounds.evaluation_data import HostedLoaders


class SiteLoaders(HostedLoaders):
    def _share(self, mine: list[int], of_ranks: list[Any], federation: Federation) -> list[int]:
        return mine


class SiteResults(ClientResults):
    """Also logs the summary of each site's clients."""

    sites: SiteLogs

    def _gather(self, source: str, mine: list[Any]) -> Iterable[Any]:
        return self.sites.reports.gather(source, mine).values()

    def _log(self, name: str, logged: ClientValues, summarize: Callable[[ClientValues], dict[str, float]]) -> None:
        by_ending, ranks = summarize(logged), self.federation.ranks
        for site in sorted({*ranks.site_of} - self.sites.reports.absent):
            clients = self.federation.layout.clients_of(site)
            if values := {client: value for client, value in logged.values.items() if client in clients}:
                summary = summarize(logged._replace(values=values))
                by_ending |= {f"{ending}/site_{site}": value for ending, value in summary.items()}
        self.sites.mark_combined(name + ending for ending in by_ending)
        super()._log(name, logged, lambda _: by_ending)


class SiteEvaluation(Evaluation):
    _clients: SiteResults

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.sites = self._clients.sites = SiteLogs(self.federation, self.module, "evaluation")
        self._splits_global_values = False
        self._samples = self._earlier_samples = 0  # of this loader, and of the others

    def _end_global_step(self, batch: Any) -> None:
        self._samples += int(self.logs.batch_size or batch_size_of(batch))
        super()._end_global_step(batch)

    def _evaluate_clients(self, clients: Sequence[int], step: partial[Any], batch: Any) -> Any:
        output = super()._evaluate_clients(clients, step, batch)
        if self.federation.policy.evaluate != "both" and self.federation.ranks.site.is_global_zero:
            self._samples += self._steps.batch_size(clients[-1], batch)
        return output

    def _record_metrics(self) -> None:
        if self._suffix:
            entries = self.logs.entries.items()
            self.sites.end_loader({name: entry for name, entry in entries if suffix_of(name) in ("", self._suffix)})

    def publish(self) -> None:
        federation = self.federation
        is_personalized = federation.has_bank and (
            federation.bank.num_shared < federation.bank.rows.width
            or (federation.policy.float_buffers == "local" and federation.bank.buffers.width > 0)
        )
        if is_personalized and federation.policy.evaluate in ("consensus", "both") and any(federation.ranks.site_of):
            rank_zero_warn(
                "Each site evaluates the global model with its own personal parameters and local buffers, while a "
                "simulation uses the mean of all clients'. For comparable scores, set evaluate='personal'."
            )
        self._record_metrics()
        super().publish()

    def _end_loader(self, weight: int = 1) -> None:
        self._record_metrics()
        super()._end_loader(self._samples or 1)
        self._samples, self._earlier_samples = 0, self._earlier_samples + self._samples

    def _publish_logs(self) -> None:
        self.sites.publish(self.logs, self._samples, self._samples + self._earlier_samples)
        self._samples = self._earlier_samples = 0

    def _predicting_client(self, args: tuple[Any, ...]) -> int | None:
        owner, hosted = self._owner(args), self.federation.exchange.clients
        return hosted.start if owner is None and len(hosted) == 1 else owner

    def end(self) -> None:
        if self._results:  # other sites may have data for further loaders
            numbers = [int(suffix.rpartition("_")[2]) for suffix in map(suffix_of, self._results[-1]) if suffix]
            self._results += [dict(self._results[-1]) for _ in range(len(self._results), max(numbers, default=0) + 1)]
        super().end()
