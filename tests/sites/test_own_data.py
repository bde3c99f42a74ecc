"""Sites with their own data train what one process simulates, and report each site's metrics and their mean."""

import warnings
from fnmatch import fnmatch

import numpy as np
import pytest
import torch
from gpu.training import FAMILIES_OR_ALL
from lightning.pytorch.callbacks import EarlyStopping
from site_runs import (
    SAMPLES,
    Net,
    distance,
    metrics_of,
    named,
    run_sites,
    samples_of,
    trainer_of,
    training_loader,
    validation_loader,
    weights_of,
)
from sklearn.metrics import roc_auc_score
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader
from torchmetrics import SumMetric
from torchmetrics.classification import BinaryAUROC

from lightning_fed import FedAvgStrategy, FedDisco
from lightning_fed.callbacks import FederationMonitor, NeuralCollapseMonitor
from lightning_fed.data import ClientLoaders, FederatedDataset

HEADLINE = [("fedavg", {}), ("fedavg", {"cohort_size": 2}), ("dfedsam", {}), ("modest", {}), ("diloco", {})]


def train(site, cases, model, **common):
    results = []
    for name, options in cases:
        module, trainer = Net(**model), trainer_of(named(name, data="own", **options, **common), epochs=2)
        trainer.fit(module, training_loader(site), validation_loader(site))
        results.append((weights_of(module), metrics_of(trainer)))
    return results


def simulate(name, options, model, sizes):
    module, trainer = Net(**model), trainer_of(named(name, num_clients=3, **options), epochs=2)
    training = ClientLoaders(lambda site: training_loader(site, batch_size=4 * sizes[site]))
    trainer.fit(module, training, ClientLoaders(validation_loader))
    personal = trainer.strategy.federation.policy.own_parameters  # of which a site's module has its own
    shared = {key: value for key, value in weights_of(module).items() if not any(fnmatch(key, p) for p in personal)}
    return shared, metrics_of(trainer) | {"clients": trainer.strategy.client_metrics().get("val/loss", {})}


def assert_simulated(ranks, cases, model, sizes):
    for number, (name, options) in enumerate(cases):
        weights, metrics = simulate(name, options, model, sizes)
        for rank, results in enumerate(ranks):
            found = {key: results[number][0][key] for key in weights}
            assert not weights or distance(found, weights) < 1e-6, (name, rank)
            assert results[number][1]["val/loss"] == pytest.approx(metrics["val/loss"], abs=1e-6), (name, rank)
            for client, value in metrics["clients"].items():
                assert results[number][1][f"val/loss/site_{client}"] == pytest.approx(value, abs=1e-6), (name, rank)


def train_elastic(site, cases, model):
    return train(site, cases, model, on_peer_loss="drop")


@pytest.mark.parametrize("function", [train, pytest.param(train_elastic, marks=pytest.mark.integration)])
def test_sites_equal_their_simulation(function, tmp_path):
    cases = [*HEADLINE, *([("econtrol", {}), ("fedavg", {"weighting": FedDisco()})] if function is train else [])]
    model = {"norm": True, "dropout": 0.2, "momentum": 0.5}
    assert_simulated(run_sites((1, 1, 1), tmp_path, function, cases, model), cases, model, (1, 1, 1))


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore")
@FAMILIES_OR_ALL
def test_every_strategy_on_sites_of_unequal_size(names, tmp_path):
    cases = [(name, {}) for name in names]
    assert_simulated(run_sites((1, 2, 1), tmp_path, train, cases, {}, declared=False), cases, {}, (1, 2, 1))


@pytest.mark.integration
def test_fault_tolerant_sites_of_unequal_size(tmp_path):
    assert_simulated(run_sites((2, 1, 2), tmp_path, train_elastic, HEADLINE, {}), HEADLINE, {}, (2, 1, 2))


class Scored(Net):
    """Logs in steps, with torchmetrics objects, and in an epoch-end hook."""

    def __init__(self):
        super().__init__()
        self.auroc, self.count, self.hits = BinaryAUROC(), SumMetric(), []

    def validation_step(self, batch, batch_idx):
        super().validation_step(batch, batch_idx)
        self.auroc(self(batch[0]).softmax(1)[:, 1], batch[1])
        self.count(len(batch[1]))
        self.log_dict({"val/auroc": self.auroc, "val/count": self.count})
        self.hits.append((self(batch[0]).argmax(1) == batch[1]).float())

    def on_validation_epoch_end(self):
        self.log("val/acc", self.all_gather(torch.cat(self.hits)).mean())
        self.hits.clear()


def score(site, on_peer_loss):
    module, stop = Scored(), EarlyStopping("val/acc", mode="max", patience=1, min_delta=1.0)
    callbacks = [stop, FederationMonitor(".", plots=False), NeuralCollapseMonitor(data="val")]
    trainer = trainer_of(FedAvgStrategy(data="own", on_peer_loss=on_peer_loss), 6, callbacks, num_sanity_val_steps=1)
    trainer.fit(module, training_loader(site), validation_loader(site))
    metrics = metrics_of(trainer)
    (tested,) = trainer.test(module, validation_loader(site), verbose=False)
    return weights_of(module), metrics, tested, trainer.current_epoch


@pytest.mark.integration
@pytest.mark.parametrize("on_peer_loss", ["raise", "drop"])
def test_each_sites_value_and_the_weighted_mean(on_peer_loss, tmp_path):
    ranks = run_sites((1, 1, 2), tmp_path, score, on_peer_loss)
    weights, metrics, tested, epochs = ranks[0]
    assert epochs == 2 and all(rank[3] == 2 for rank in ranks)
    module = Net()
    module.load_state_dict({name: torch.tensor(weights[name]).view_as(t) for name, t in module.state_dict().items()})
    expected = {"val/loss": [], "val/auroc": [], "val/acc": []}
    for features, labels in (samples_of(site, split=1).tensors for site in range(3)):
        logits = module(features).detach()
        expected["val/loss"].append(float(cross_entropy(logits, labels)))
        expected["val/auroc"].append(roc_auc_score(labels, logits.softmax(1)[:, 1]))
        expected["val/acc"].append(float((logits.argmax(1) == labels).float().mean()))
    for name, values in expected.items():
        assert [metrics[f"{name}/site_{site}"] for site in range(3)] == pytest.approx(values, abs=1e-6)
        assert metrics[name] == pytest.approx(np.average(values, weights=SAMPLES), abs=1e-6)
    assert metrics["val/count"] == sum(SAMPLES) // 2  # of the last epoch alone
    assert {f"train/loss/site_{site}" for site in range(3)} <= metrics.keys()
    whole = np.average(expected["val/loss"], weights=SAMPLES)
    assert tested["test/loss"] == pytest.approx(whole, abs=1e-6)


class Stacking(Net):
    """Lightning's usual pattern for the end of an epoch, and a buffer made from the site's data."""

    def __init__(self, site):
        super().__init__()
        self.site, self.outputs = site, []
        self.register_buffer("class_weights", torch.tensor([1.0 + site]))

    def training_step(self, batch, batch_idx):
        self.outputs.append(torch.tensor(1.0 + self.site))
        return super().training_step(batch, batch_idx)

    def on_train_epoch_end(self):
        self.log("mean", torch.stack(self.outputs).mean())
        self.log("steps", float(len(self.outputs)), reduce_fx="sum")
        self.outputs.clear()


def sample_two(site):
    trainer = trainer_of(FedAvgStrategy(data="own", cohort_size=2), epochs=1)
    with warnings.catch_warnings(record=True) as heard:
        warnings.simplefilter("always")
        trainer.fit(Stacking(site), training_loader(site))
    return metrics_of(trainer), trainer.strategy.federation.cohort_of(0).tolist(), [str(w.message) for w in heard]


@pytest.mark.integration
def test_epoch_end_hooks_of_sites_that_were_not_sampled(tmp_path):
    for metrics, cohort, heard in run_sites((1, 1, 1), tmp_path, sample_two):
        sizes = [SAMPLES[site] for site in cohort]
        assert metrics["mean"] == pytest.approx(np.average(np.add(cohort, 1), weights=sizes))
        assert metrics["steps"] == sum(sizes) / 4
        assert any("['class_weights'] differ between sites" in warning for warning in heard)


def evaluate_both(site, data):
    trainer = trainer_of(FedAvgStrategy(data=data, evaluate="both", on_peer_loss="drop"))
    module, mine = Net(), site if data == "own" else 0
    trainer.fit(module, training_loader(mine), validation_loader(mine))
    features, labels = samples_of(mine, split=1).tensors
    return metrics_of(trainer), float(cross_entropy(module(features), labels).detach())


@pytest.mark.integration
@pytest.mark.parametrize("data", ["shared", "own"])
def test_fault_tolerant_evaluation_of_both_counts_every_batch(data, tmp_path):
    ranks = run_sites((1, 1), tmp_path, evaluate_both, data)
    expected = np.average([loss for _, loss in ranks], weights=SAMPLES[:2])
    for metrics, _ in ranks:
        assert metrics["val/loss"] == pytest.approx(expected, abs=1e-6)
        assert data == "shared" or metrics["val/loss/clients_min"] < metrics["val/loss/clients_max"]


def test_a_site_leaves_out_the_samples_that_its_partition_holds_out():
    seen = []

    class Seeing(Net):
        def training_step(self, batch, batch_idx):
            seen.extend(batch[0][:, 0].tolist())
            return super().training_step(batch, batch_idx)

    data = FederatedDataset(samples_of(0), [[0, 1, 2], [3, 4, 5, 6]], [[7], [8]])
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        trainer_of(FedAvgStrategy(data="own"), epochs=1).fit(Seeing(), DataLoader(data, batch_size=4))
    assert seen == samples_of(0).tensors[0][:7, 0].tolist()


def test_one_loader_cannot_serve_several_clients():
    with pytest.raises(ValueError, match=r"each site is one client, but num_clients=3 .* ClientLoaders to simulate"):
        trainer_of(FedAvgStrategy(num_clients=3, data="own")).fit(Net(), training_loader(0))
