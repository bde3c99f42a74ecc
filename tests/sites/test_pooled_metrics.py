"""Metrics whose states are sums equal their value on the pooled data, and no other state leaves a site."""

import warnings

import pytest
import torch
from site_runs import Net, metrics_of, run_sites, trainer_of, training_loader
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import MaxMetric, MeanSquaredError, MetricCollection, SumMetric
from torchmetrics.classification import BinaryAUROC, BinaryF1Score, MulticlassAccuracy

from lightning_fed import FedAvgStrategy
from lightning_fed.federation.exchange.ranks import Ranks

pytestmark = pytest.mark.integration


def rows_of(site):
    """Sites differ in both scores and prevalence, and site 2 has one class only."""
    generator = torch.Generator().manual_seed(site)
    scores = (torch.rand(16 + 8 * site, generator=generator) + site) / 3
    return scores, (torch.rand(len(scores), generator=generator) < (0.2, 0.6, 2)[site]).long()


class Scored(Net):
    def __init__(self):
        super().__init__()
        self.in_step, self.in_hook, self.as_number, self.unlogged = (BinaryAUROC(thresholds=n) for n in (50, 60, 70, 7))
        self.both = MetricCollection({"f1": BinaryF1Score(), "rmse": MeanSquaredError(squared=False)})
        self.recalls = MulticlassAccuracy(2, average=None)

    def validation_step(self, batch, batch_idx):
        for metric in (self.in_step, self.in_hook, self.as_number, self.unlogged, self.both):
            metric.update(*batch)
        self.recalls.update(batch[0].round().long(), batch[1])
        self.log("in_step", self.in_step)

    def on_validation_epoch_end(self):
        self.log("in_hook", self.in_hook)
        self.log_dict({"as_number": self.as_number.compute().item(), "recall": self.recalls.compute()[1]})
        self.log_dict(self.both.compute())
        self.unlogged.compute()
        for metric in (self.as_number, self.unlogged, self.both, self.recalls):
            metric.reset()


def expected(*sites):
    scores, targets = map(torch.cat, zip(*map(rows_of, sites)))
    named = {"in_step": 50, "in_hook": 60, "as_number": 70}
    metrics = {name: BinaryAUROC(thresholds=count) for name, count in named.items()}
    metrics |= {"f1": BinaryF1Score(), "rmse": MeanSquaredError(squared=False)}
    values = {name: metric(scores, targets).item() for name, metric in metrics.items()}
    return values | {"recall": (scores[targets == 1] > 0.5).float().mean().item()}


def score(site, on_peer_loss):
    sent, gather = [], Ranks.gather_plain
    Ranks.gather_plain = lambda ranks, value: (ranks.are_sites and sent.append(value)) or gather(ranks, value)
    trainer = trainer_of(FedAvgStrategy(data="own", on_peer_loss=on_peer_loss, ping_timeout=60), num_sanity_val_steps=1)
    with warnings.catch_warnings(record=True) as heard:
        warnings.simplefilter("always")
        trainer.fit(Scored(), training_loader(site), DataLoader(TensorDataset(*rows_of(site)), 4))
    return metrics_of(trainer), repr(sent), [str(each.message) for each in heard if "pooled data" in str(each.message)]


@pytest.mark.filterwarnings("ignore:No negative samples")
@pytest.mark.parametrize("on_peer_loss", ["raise", "drop"])
def test_values_equal_those_of_the_pooled_data(on_peer_loss, tmp_path):
    pooled = expected(0, 1, 2)
    assert pooled["in_step"] > 0.8 and all(expected(site)["in_step"] < 0.7 for site in range(3))
    for metrics, sent, heard in run_sites((1, 2, 1), tmp_path, score, on_peer_loss):
        assert {name: metrics[name] for name in pooled} == pytest.approx(pooled, abs=1e-6)
        for site in range(3):
            assert {name: metrics[f"{name}/site_{site}"] for name in pooled} == pytest.approx(expected(site), abs=1e-6)
        assert "'unlogged': {" not in sent and not heard


class Unpooled(Net):
    def __init__(self, metric):
        super().__init__()
        self.metric = metric

    def validation_step(self, batch, batch_idx):
        self.metric.update(*batch)

    def on_validation_epoch_end(self):
        self.log("percent", 100 * self.metric.compute())
        self.metric.reset()


def hear(site):
    said = []
    for metric in (BinaryAUROC(), BinaryAUROC(thresholds=20)):
        with warnings.catch_warnings(record=True) as heard:
            warnings.simplefilter("always")
            trainer = trainer_of(FedAvgStrategy(data="own"))
            trainer.fit(Unpooled(metric), training_loader(site), DataLoader(TensorDataset(*rows_of(site)), 4))
        said += [str(each.message) for each in heard if "pooled data" in str(each.message)]
    return said


def test_a_metric_that_is_averaged_warns_once_with_the_fix(tmp_path):
    for exact, changed in run_sites((1, 1), tmp_path, hear):
        assert "BinaryAUROC(thresholds=200)" in exact and "unchanged result" in changed


class Counted(Net):
    def __init__(self):
        super().__init__()
        self.rows = SumMetric()

    def validation_step(self, batch, batch_idx):
        self.rows.update(len(batch[0]))

    def on_validation_epoch_end(self):
        self.log("synced", float(self.rows.sum_value), reduce_fx="sum", sync_dist=True)
        self.log("unsynced", float(self.rows.sum_value), reduce_fx="sum")
        self.log("object", self.rows)


def count(site):
    trainer = trainer_of(FedAvgStrategy(data="own"))
    trainer.fit(Counted(), training_loader(site), DataLoader(TensorDataset(*rows_of(site)), 4))
    return metrics_of(trainer)


def test_sums_of_hooks_count_a_site_with_several_ranks_once(tmp_path):
    for metrics in run_sites((1, 2), tmp_path, count):
        for name in ("synced", "unsynced", "object"):
            assert (metrics[name], metrics[f"{name}/site_1"]) == (40, 24)


class TwoLoaders(Net):
    def __init__(self):
        super().__init__()
        self.each = torch.nn.ModuleList(
            torch.nn.ModuleDict({"score": BinaryAUROC(thresholds=50), "sum": SumMetric(), "max": MaxMetric()})
            for _ in range(2)
        )
        self.common, self.reused, self.batches = BinaryF1Score(), BinaryAUROC(thresholds=50), ([], [])

    def validation_step(self, batch, batch_idx, dataloader_idx):
        self.batches[dataloader_idx].append(batch)
        for name, metric in {**self.each[dataloader_idx], "common": self.common}.items():
            metric.update(*batch[: 1 if name in ("sum", "max") else 2])
            self.log(f"val/{name}", metric)

    def on_validation_epoch_end(self):
        for number, batches in enumerate(self.batches):
            while batches:
                self.reused.update(*batches.pop())
            self.log(f"val/reused_{number}", self.reused.compute())
            self.reused.reset()


def score_two_loaders(strategy, *sites):
    scores, targets = map(torch.cat, zip(*map(rows_of, sites)))
    loaders = [DataLoader(TensorDataset(each, targets), 4) for each in (scores, 1 - scores)]
    trainer = trainer_of(strategy)
    trainer.fit(TwoLoaders(), training_loader(sites[0]), loaders)
    return {name: value for name, value in metrics_of(trainer).items() if name.startswith("val/")}


def score_two_loaders_at(site, options):
    return score_two_loaders(FedAvgStrategy(data="own", ping_timeout=60, **options), site)


@pytest.mark.parametrize("options", [{}, {"evaluate": "both"}, {"on_peer_loss": "drop"}], ids=str)
def test_the_metrics_of_every_loader_are_pooled(options, tmp_path):
    pooled = score_two_loaders("auto", 0, 1)
    for metrics in run_sites((1, 2), tmp_path, score_two_loaders_at, options):
        assert {name: metrics[name] for name in pooled} == pytest.approx(pooled, abs=1e-5)


class InPercent(Net):
    def __init__(self):
        super().__init__()
        self.metric = 100 * BinaryF1Score()

    def validation_step(self, batch, batch_idx):
        self.metric.update(*batch)
        self.log("percent", self.metric)


def expect_warning(site):
    loader = DataLoader(TensorDataset(*rows_of(site)), 4)
    with pytest.warns(UserWarning, match="BinaryF1Score.*unchanged result"):
        trainer_of(FedAvgStrategy(data="own"), 1).fit(InPercent(), training_loader(site), loader)


def test_arithmetic_on_a_metric_that_steps_log_warns(tmp_path):
    run_sites((1, 1), tmp_path, expect_warning)


def expect_warning_without_syncing(site):
    module, loader = InPercent(), DataLoader(TensorDataset(*rows_of(site)), 4)
    module.metric = BinaryF1Score(sync_on_compute=False)
    with pytest.warns(UserWarning, match="BinaryF1Score.*Remove sync_on_compute=False"):
        trainer_of(FedAvgStrategy(data="own"), 1).fit(module, training_loader(site), loader)


def test_a_metric_that_does_not_synchronize_warns(tmp_path):
    run_sites((1, 1), tmp_path, expect_warning_without_syncing)
