"""Gathers the sites' metrics. In a fit, an absent site counts with its latest report, so that means do not jump."""

from __future__ import annotations

import warnings
from collections.abc import Iterable
from itertools import chain
from typing import Any

from lightning_fed._lightning import Trainer, TrainerFn
from lightning_fed.features.sites.report_history import Coverage, ReportHistory
from lightning_fed.federation.federation import Federation
from lightning_fed.hub.membership import site_name


class SiteReports:
    """The reports of one stage, training or evaluation.

    Attributes:
        absent: the sites that did not take part in the latest :meth:`gather`.
    """

    def __init__(self, federation: Federation, trainer: Trainer, stage: str, *, warns: bool = True) -> None:
        self.federation, self.trainer, self.stage, self._warns = federation, trainer, stage, warns
        self.absent: set[int] = set()
        self._coverage = Coverage(set(), set())

    def gather(self, source: str, report: Any) -> dict[int, Any]:
        """The reports by site, the same at all sites; a collective call. A site that passes None counts as absent."""
        ranks, topic, history = self.federation.ranks, f"{self.stage} {source}", self._history
        agreed = ranks.gather_sites(topic, report)  # empty at a site that lags behind
        received = agreed or {self.federation.exchange.host: report}
        reports = {site: each for site, each in received.items() if each is not None}
        if self.trainer.sanity_checking:
            return reports
        self._note_absent({*ranks.site_of} - reports.keys(), warns=self._warns and report is not None)
        if history is None:
            return reports
        latest, position = history.latest.setdefault(topic, {}), [self.federation.round, self.federation.joint_index]
        latest |= {site: [position, each] for site, each in reports.items()}
        if self.absent and agreed:
            self._agree_on_latest(topic, latest)
        history.absent[topic] = self.absent
        without_data = {site for site, (_, each) in latest.items() if not each}
        self._coverage = Coverage({site for site, each in agreed.items() if each}, self.absent - without_data)
        return {site: latest[site][1] for site in sorted(latest)}

    def record_coverage(self, names: Iterable[str]) -> None:
        """Note that these names combine the reports of the latest :meth:`gather`."""
        if (history := self._history) is not None:
            history.coverage |= dict.fromkeys(names, self._coverage)

    @property
    def _history(self) -> ReportHistory | None:
        return getattr(self.federation.ranks, "history", None) if self.trainer.state.fn == TrainerFn.FITTING else None

    def _agree_on_latest(self, topic: str, latest: dict[int, list[Any]]) -> None:
        """A site that was restarted may remember older reports than the others."""
        mine = [(site, latest[site]) for site in sorted(self.absent & latest.keys())]
        known = chain.from_iterable(self.federation.ranks.gather_sites(f"latest {topic}", mine).values())
        latest.update(sorted(known, key=lambda pair: pair[1][0]))

    def _note_absent(self, absent: set[int], warns: bool) -> None:
        """Warn of newly absent sites, and drop their outdated ``/site_k`` values."""
        if warns and absent - self.absent:
            effect = (
                "The results cover only the other sites. To cover all, make the same call at every site after a fit, "
                "within start_timeout, or use on_peer_loss='raise'."
                if self._history is None
                else "Means use the latest values reported before, if any."
            )
            names = ", ".join(map(site_name, sorted(absent)))
            warnings.warn(f"No {self.stage} metrics from {names}. {effect}", stacklevel=2)
        self.absent = absent
        metrics = self.trainer._logger_connector._callback_metrics
        for name in [name for name in metrics if name.endswith(tuple(f"/site_{site}" for site in absent))]:
            del metrics[name]
