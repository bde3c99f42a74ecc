"""Epoch metrics of sites: each site computes its own, and only these numbers and their weights leave it."""

from __future__ import annotations

import re
import warnings
from dataclasses import replace
from functools import partial
from operator import attrgetter
from typing import Any

from torch import Tensor
from torchmetrics import MaxMetric, Metric, MinMetric, SumMetric

from lightning_fed._lightning import LightningModule
from lightning_fed.federation.clients.logs import REDUCTIONS, ClientLogs, LogEntry, Logs, merge_logs
from lightning_fed.federation.exchange.ranks import Ranks

REDUCTION_OF = {SumMetric: "sum", MaxMetric: "max", MinMetric: "min"}


class SiteLogs:
    """Logs each value as the mean over sites, weighted by samples, and beside it as ``<name>/site_<k>``.

    Values of steps are combined before the epoch-end hooks, which may read them, and those of the hooks afterwards.

    Args:
        ranks: of the federation.
        module: the user's module, in a Trainer.
        stage: tells the exchanges of training and evaluation apart.
    """

    def __init__(self, ranks: Ranks, module: LightningModule, stage: str) -> None:
        self.ranks, self.module, self.stage = ranks, module, stage
        self._samples = 1
        self._absent: set[int] = set()
        self._computed: list[Metric] = []
        self._published: set[str] = set()

    def publish(self, logs: ClientLogs, samples: int, all_samples: int) -> None:
        """Log what the steps of all sites have logged; a collective call.

        Args:
            logs: of this rank's steps.
            samples: this rank's, by which torchmetrics objects are weighted.
            all_samples: the same over all loaders, by which the values of hooks are weighted.
        """
        earlier = self._logged().keys()
        counts = self.ranks.site.gather_plain((samples, all_samples))
        of_loader, self._samples = (max(sum(of_ranks), 1) for of_ranks in zip(*counts))
        logs.publish_epoch(partial(self._gather, samples=of_loader))
        self._published = self._logged().keys() - earlier

    def _logged(self) -> dict[str, Any]:
        """Lightning's record of each value that has been logged for this epoch."""
        results: Any = self.module.trainer._results
        return {result.meta.name: result for _, result in results.valid_items() if result.meta.on_epoch}

    def _gather(self, logs: Logs, samples: int) -> list[Logs]:
        site = self.ranks.site
        mine = merge_logs(site.gather_logs(logs))
        for entry in mine.values():
            if entry.metric_attribute is not None:
                metric = attrgetter(entry.metric_attribute)(self.module)
                self._computed.append(metric)
                if isinstance(value := metric.compute(), Tensor) and value.numel() == 1:
                    entry.metric_attribute, entry.reduction = None, REDUCTION_OF.get(type(metric), "mean")
                    entry.add(value.reshape(()).double(), samples)
        everyone = self._of_sites("steps", mine)
        return [*everyone.values(), beside(everyone)]

    def combine_hooks(self, contributes: bool = True) -> None:
        """Replace what callbacks and epoch-end hooks have logged by its mean over the sites; a collective call."""
        results: Any = self.module.trainer._results
        logged = {name: result for name, result in self._logged().items() if name not in self._published}
        mine: Logs = {}
        for name, result in sorted(logged.items()):
            value = results._get_cache(result, on_step=False)
            if contributes and not name.startswith("fed/") and value.numel() == 1:
                reduction = result.meta.reduce_fx.__name__ if result.is_tensor else REDUCTION_OF.get(type(result.value))
                mine[name] = LogEntry(
                    reduction if reduction in REDUCTIONS else "mean", result.meta.prog_bar, result.meta.logger, False
                )
                mine[name].add(value.reshape(()).double(), self._samples / self.ranks.site.world_size)
        everyone = self._of_sites("hooks", merge_logs(self.ranks.site.gather_logs(mine)))
        each = beside(everyone)
        for name, entry in merge_logs(everyone.values()).items():
            if name in logged:
                logged[name]._computed = entry.result().to(logged[name]._computed.device).float()
            else:
                each[name] = entry
        for name, entry in each.items():
            logger = None if entry.logger else False
            self.module.log(name, entry.result().float(), logger=logger, add_dataloader_idx=False, batch_size=1)
        for metric in self._computed:  # as Lightning does with metrics that it computes
            metric.reset()
        self._computed, self._published = [], set()

    def _of_sites(self, source: str, logs: Logs) -> dict[int, Logs]:
        plain = {name: entry.to_plain() for name, entry in logs.items() if entry.value is not None}
        sites = self.ranks.gather_sites(f"{self.stage} {source}", plain)
        self._note_absent({*self.ranks.site_of} - sites.keys())
        return {site: {name: LogEntry.from_plain(each) for name, each in sites[site].items()} for site in sites}

    def _note_absent(self, absent: set[int]) -> None:
        """Say that the means lack some sites, and drop their outdated values."""
        trainer = self.module.trainer
        if absent - self._absent and not trainer.sanity_checking:
            warnings.warn(f"Sites {sorted(absent)} have not reported, so {self.stage} metrics lack them.", stacklevel=2)
            self._absent = absent
        self._absent &= absent
        metrics = trainer._logger_connector._callback_metrics
        for name in [name for name in metrics if name.endswith(tuple(f"/site_{site}" for site in absent))]:
            del metrics[name]


def beside(everyone: dict[int, Logs]) -> Logs:
    """Each site's values, under names of their own."""
    return {
        f"{name}/site_{site}": replace(entry, prog_bar=False, also_on_step=False)
        for site, logs in everyone.items()
        for name, entry in logs.items()
        if not re.search(r"/client_\d+$", name)
    }
