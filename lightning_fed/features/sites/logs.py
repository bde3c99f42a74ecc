"""Epoch metrics of sites. Only their values and weights leave a site, and the sums of those that are pooled."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor
from torchmetrics import MaxMetric, Metric, MinMetric, SumMetric
from torchmetrics.metric import CompositionalMetric

from lightning_fed._lightning import LightningModule
from lightning_fed._lightning.direct_logs import plain_log
from lightning_fed.features.sites.pooling import MetricPool
from lightning_fed.features.sites.reports import SiteReports
from lightning_fed.federation.clients.logs import REDUCTIONS, ClientLogs, LogEntry, Logs, merge_logs
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.rounds.client_results import epoch_results

REDUCTION_OF: dict[type, str] = {SumMetric: "sum", MaxMetric: "max", MinMetric: "min"}
ORIGINS = ""  # in a report, beside the logged names: see `MetricPool.origins`


class SiteLogs:
    """Logs each value as the pooled one or else the sites' mean by samples, and beside it as ``<name>/site_<k>``.

    Values of steps are combined before the epoch-end hooks, which may read them, and those of the hooks afterwards.

    Args:
        federation: of the sites.
        module: the user's module, in a Trainer.
        stage: tells the exchanges of training and evaluation apart.

    Attributes:
        pool: must be told of the metrics that are computed in this stage.
    """

    def __init__(self, federation: Federation, module: LightningModule, stage: str) -> None:
        self.ranks, self.module = federation.ranks, module
        self.reports = SiteReports(federation, module.trainer, stage)
        self.pool = MetricPool(module, self.ranks.site)
        self._sums = SiteReports(federation, module.trainer, stage, warns=False)
        self._may_pool = stage != "training" or not federation.is_private
        self._samples = 0
        self._has_missed_epoch = False
        self._computed: list[Metric] = []
        self._published: set[str] = set()
        self._averaged: list[str] = []  # of steps: arithmetic on metrics, of which only the operands are noticed
        self._of_loaders: dict[str, Metric] = {}

    def end_loader(self, logs: Logs) -> None:
        """Record the torchmetrics objects among the logs of one of several loaders, before the next updates them."""
        for name, entry in logs.items():
            if entry.metric_attribute is not None:
                metric = self._of_loaders[name] = attrgetter(entry.metric_attribute)(self.module)
                if metric.sync_on_compute and metric.update_called:
                    self.pool.add(metric, name)

    def publish(self, logs: ClientLogs, samples: int, all_samples: int, *, has_missed_epoch: bool = False) -> None:
        """Log what the steps of all sites have logged; a collective call.

        Args:
            logs: of this rank's steps.
            samples: this rank's, by which torchmetrics objects are weighted.
            all_samples: the same over all loaders, by which the values of hooks are weighted.
            has_missed_epoch: this site is catching up, and counts as absent.
        """
        self._has_missed_epoch = has_missed_epoch
        earlier = epoch_results(self.module).keys()
        counts = self.ranks.site.gather_plain((samples, all_samples))
        of_loader, self._samples = map(sum, zip(*counts))
        logs.publish_epoch(partial(self._gather, samples=max(of_loader, 1)))
        self.mark_combined(epoch_results(self.module).keys() - earlier)
        self.pool.keeps_earlier = True

    def mark_combined(self, names: Iterable[str]) -> None:
        """Note that these names were logged from the reports gathered last, and must not be averaged again."""
        names = set(names)
        self._published |= names
        self.reports.record_coverage(name for name in names if not re.search(r"/(site|client)_\d+$", name))

    def _gather(self, logs: Logs, samples: int) -> list[Logs]:
        site = self.ranks.site
        mine, objects, self._of_loaders = merge_logs(site.gather_logs(logs)), self._of_loaders, {}
        for name, entry in mine.items():
            if entry.metric_attribute is not None:
                metric = objects[name] = attrgetter(entry.metric_attribute)(self.module)
                self._computed.append(metric)
                if isinstance(value := metric.compute(), Tensor) and value.numel() == 1:
                    entry.metric_attribute, entry.reduction = None, REDUCTION_OF.get(type(metric), "mean")
                    entry.add(value.reshape(()).double(), samples)
            elif name in objects and (reduction := REDUCTION_OF.get(type(objects[name]))):
                entry.value, entry.reduction = entry.result(), reduction
        everyone, merged, _ = self._of_sites("steps", mine, objects, objects)
        means = {name for name, metric in objects.items() if isinstance(metric, CompositionalMetric)}
        self._averaged = [name for name in differing(everyone) if name in means]
        return [merged, beside(everyone, self.reports.absent)]

    def combine_hooks(self, contributes: bool = True) -> list[str]:
        """Replace what epoch-end hooks have logged by the sites' values; collective.

        Returns the names that were averaged although their values differ.
        """
        results: Any = self.module.trainer._results
        logged = {name: result for name, result in epoch_results(self.module).items() if name not in self._published}
        mine: Logs = {}
        for name, result in sorted(logged.items()) if contributes and self._samples else ():
            value = results._get_cache(result, on_step=False)
            if not name.startswith("fed/") and value.numel() == 1:
                reduction = result.meta.reduce_fx.__name__ if result.is_tensor else REDUCTION_OF.get(type(result.value))
                mine[name] = LogEntry(
                    reduction if reduction in REDUCTIONS else "mean", result.meta.prog_bar, result.meta.logger, False
                )
                copies = self.ranks.site.world_size if reduction == "sum" and is_synced(result) else 1
                mine[name].add(value.reshape(()).double() / copies, self._samples / self.ranks.site.world_size)
        mine = merge_logs(self.ranks.site.gather_logs(mine))
        objects = {name: result.value for name, result in logged.items() if not result.is_tensor}
        everyone, merged, pooled = self._of_sites("hooks", mine, mine, objects)
        each = beside(everyone, self.reports.absent)
        self.mark_combined(merged)
        for name, entry in merged.items():
            if name in logged:
                logged[name]._computed = entry.result().float().to(self.module.device)
            else:
                each[name] = entry
        for name, entry in each.items():
            logger = None if entry.logger else False
            plain_log(self.module)(name, entry.result().float(), logger=logger, add_dataloader_idx=False, batch_size=1)
        for metric in self._computed:  # as Lightning does with metrics that it computes
            metric.reset()
        self._computed, self._published = [], set()
        return [name for name in differing(everyone) if name not in pooled] + self._averaged

    def _of_sites(
        self, source: str, logs: Logs, computed: Iterable[str], objects: Mapping[str, Metric]
    ) -> tuple[dict[int, Logs], Logs, set[str]]:
        """Each site's logs, their combination, and the pooled names. ``computed`` names may be results of metrics."""
        plain: dict[str, Any] = {name: entry.to_plain() for name, entry in logs.items() if entry.value is not None}
        means = [name for name in computed if name in plain and logs[name].reduction == "mean"]
        values = {name: logs[name].result().item() for name in means}
        if self._may_pool and (origins := self.pool.origins(values, objects)):
            plain[ORIGINS] = origins
        reports = self.reports.gather(source, None if self._has_missed_epoch else plain)
        everyone = {
            site: {name: LogEntry.from_plain(each) for name, each in report.items() if name != ORIGINS}
            for site, report in reports.items()
        }
        pooled = self.pool.pooled(
            [([*everyone[site]], report.get(ORIGINS, {})) for site, report in reports.items()],
            lambda sums: [*self._sums.gather(f"sums of {source}", None if self._has_missed_epoch else sums).values()],
        )
        merged = merge_logs(everyone.values())
        for name, value in pooled.items():
            merged[name] = replace(merged[name], value=torch.tensor(value, dtype=torch.float64), weight=1.0)
        return everyone, merged, {*pooled}


def differing(everyone: dict[int, Logs]) -> list[str]:
    """The names whose values differ between sites."""
    values = {(name, entry.result().float().item()) for logs in everyone.values() for name, entry in logs.items()}
    return [name for name, count in Counter(name for name, _ in sorted(values)).items() if count > 1]


def is_synced(result: Any) -> bool:
    """Whether Lightning's value of a logged name already covers all ranks of the site."""
    sync = result.meta.sync
    return bool(sync.should and not sync.rank_zero_only if result.is_tensor else result.value.sync_on_compute)


def beside(everyone: dict[int, Logs], absent: set[int]) -> Logs:
    """The values of each site that is present, under names of their own."""
    return {
        f"{name}/site_{site}": replace(entry, prog_bar=False, also_on_step=False)
        for site, logs in everyone.items()
        for name, entry in logs.items()
        if site not in absent and not re.search(r"/client_\d+$", name)
    }
