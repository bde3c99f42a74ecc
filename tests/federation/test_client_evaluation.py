"""Evaluation data belongs to clients by id."""

import logging

import lightning.pytorch as pl
import pytest
import torch
from federations import silent_trainer
from ranks import run_ranks
from torch.utils.data import DataLoader
from torchmetrics import MeanAbsoluteError, MeanSquaredError, MetricCollection, R2Score

from lightning_fed import DittoStrategy, FedAvgStrategy, GossipStrategy, LocalTrainingStrategy, export_client
from lightning_fed.callbacks import FederationMonitor
from lightning_fed.callbacks.federation.federation_summary import FederationSummary
from lightning_fed.data import ClientLoaders, FederatedDataset
from lightning_fed.federation.plan.client_index import match_clients

TARGETS = {"a": 1.0, "b": 2.0, "c": 9.0, "d": 20.0}  # the global model of a, b and c is 4


class Constant(pl.LightningModule):
    """Learns its client's target in one step."""

    def __init__(self):
        super().__init__()
        self.value, self.mae = torch.nn.Parameter(torch.zeros(())), MeanAbsoluteError()

    def training_step(self, batch, batch_idx):
        return (self.value - batch).square().mean()

    def validation_step(self, batch, batch_idx):
        self.mae.update(self.value.expand_as(batch), batch)
        self.log_dict({"error": (self.value - batch).abs().mean(), "mae": self.mae})
        self.log("count", float(len(batch)), reduce_fx="sum")

    test_step = validation_step

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.5)


def sites(ids):
    return ClientLoaders({name: torch.full((4,), TARGETS[name]) for name in ids}, batch_size=3)


def table(ids, **options):
    rows = {name: range(place, 4 * len(ids), len(ids)) for place, name in enumerate(ids)}
    return DataLoader(FederatedDataset(torch.tensor([TARGETS[name] for name in ids] * 4), rows), 3, **options)


def fit(strategy, val, module=Constant, **settings):
    trainer = silent_trainer(strategy, max_epochs=1, num_sanity_val_steps=1, **settings)
    trainer.fit(module(), sites("abc"), val)
    return trainer


@pytest.mark.parametrize(
    ("ids", "training_ids", "clients"),
    [
        ("b c d", "a b c", [1, 2, None]),
        ("d e f", "a b c", [None] * 3),
        ("1.0 2.0 3.0", "0 1 2", [1, 2, None]),
        ("01 1", "1 01 2", [1, 0]),
        ("a_val.csv c_val.csv", "a_train.csv b_train.csv c_train.csv", [0, 2]),
        ("0 1 2", "a b c", [0, 1, 2]),
        ("1 2 3", "", [0, 1, 2]),
        ("2", "", [2]),
        ("a b", "", None),
    ],
)
def test_matching(ids, training_ids, clients):
    assert match_clients(ids.split(), training_ids.split() or None, 3) == clients


@pytest.mark.parametrize("data", [sites, table])
def test_models_meet_their_own_data_also_from_a_checkpoint(data, tmp_path):
    trainer = fit(LocalTrainingStrategy(num_clients=3), data("cb"))
    assert trainer.strategy.client_metrics()["error"] == {"b": 0, "c": 0}
    trainer.save_checkpoint(tmp_path / "run.ckpt")
    later = silent_trainer(LocalTrainingStrategy(num_clients=3))
    later.test(Constant(), data("c"), ckpt_path=tmp_path / "run.ckpt", verbose=False)
    assert later.strategy.client_metrics()["error"] == {"c": 0}


def test_a_client_is_exported_by_id_or_by_index(tmp_path):
    trainer = silent_trainer(LocalTrainingStrategy(num_clients=2), max_epochs=1)
    trainer.fit(Constant(), ClientLoaders({1: torch.full((2,), 10.0), 2: torch.full((2,), 20.0)}, batch_size=2))
    trainer.save_checkpoint(tmp_path / "run.ckpt")

    def exported(client):
        export_client(tmp_path / "run.ckpt", client, tmp_path / "client.ckpt")
        return Constant.load_from_checkpoint(tmp_path / "client.ckpt").value.item()

    assert exported("1") == 10
    with pytest.warns(UserWarning, match="Client 1 has the id '2'"):
        assert exported(1) == 20
    with pytest.raises(ValueError, match=r"Choose one of \['1', '2'\]"):
        exported("3")


def test_a_list_may_have_gaps():
    val = ClientLoaders([None, [], torch.full((2,), 9.0)], batch_size=2)
    assert fit(LocalTrainingStrategy(num_clients=3), val).strategy.client_metrics()["error"] == {"c": 0}


def test_a_held_out_client_without_a_model_is_rejected_before_training():
    trainer = silent_trainer(LocalTrainingStrategy(num_clients=3))
    with pytest.raises(ValueError, match=r"lacks: 'd'\. LocalTrainingStrategy has no global model"):
        trainer.fit(Constant(), sites("abc"), sites("bcd"))
    assert trainer.global_step == 0


def test_a_client_of_the_test_set_is_announced_in_the_fit(caplog):
    class Data(pl.LightningDataModule):
        test_dataset = table("ad").dataset

        def train_dataloader(self):
            return sites("abc")

    with caplog.at_level(logging.INFO, "lightning.pytorch.utilities.rank_zero"):
        silent_trainer(FedAvgStrategy(num_clients=3), max_epochs=1).fit(Constant(), Data())
    assert "'d'. These held-out clients are evaluated with the global model" in caplog.text


def check_results(devices):
    """On two ranks, some of these leave a rank without data."""
    for evaluate, val, errors, logged in [
        ("consensus", table("bcd"), {"b": 2, "c": 5, "d": 16}, {"error": 23 / 3, "mae": 23 / 3, "count": 12}),
        ("consensus", sites("ab"), {"a": 3, "b": 2}, {"error": 2.5, "count": 8}),
        ("consensus", table("c"), {"c": 5}, {"mae": 5, "count": 4}),
        ("personal", table("bcd"), {"b": 2, "c": 5, "d": 16}, {"error": 3.5, "error/new_clients": 16}),
        ("personal", sites("c"), {"c": 5}, {"mae": 5, "count": 4}),
        ("personal", sites("d"), {"d": 16}, {"error": 16}),
        ("both", sites("ad"), {"a": 0, "d": 16}, {"mae": 9.5, "error/clients_max": 0, "error/new_clients": 16}),
    ]:
        trainer = fit(FedAvgStrategy(num_clients=3, evaluate=evaluate), val, devices=devices)
        results = trainer.strategy.client_metrics()
        assert results["error"] == results["mae"] == pytest.approx(errors)
        assert {name: float(trainer.callback_metrics[name]) for name in logged} == pytest.approx(logged)
    trainer = fit(FedAvgStrategy(num_clients=3, evaluate="clients", cross_evaluate=True), table("ad"), devices=devices)
    results = trainer.strategy.client_metrics()
    matrix = {model: {data: abs(TARGETS[model] - TARGETS[data]) for data in "ad"} for model in "abc"}
    assert results["error/matrix"] == results["mae/matrix"] == matrix
    for strategy in (FedAvgStrategy(), GossipStrategy(num_clients=4, evaluate="personal"), DittoStrategy()):
        (logged,) = silent_trainer(strategy, devices).validate(Constant(), sites("abc"), verbose=False)
        assert logged["error"] == 4 and strategy.client_metrics()["mae"] == {"a": 1, "b": 2, "c": 9}


def test_results_by_id():
    check_results(1)


@pytest.mark.integration
def test_results_by_id_on_two_ranks():
    run_ranks(2, check_results, 2)


def test_metric_collections_and_undefined_metrics_of_the_global_model():
    class Collected(Constant):
        def __init__(self):
            super().__init__()
            self.all = MetricCollection({"mse": MeanSquaredError(), "rmse": MeanSquaredError(False), "r2": R2Score()})

        def validation_step(self, batch, batch_idx):
            self.all.update(self.value.expand_as(batch), batch)
            self.log_dict(self.all)

    rows = FederatedDataset(torch.tensor([2.0, 9.0, 6.0]), {"a": [0, 2], "c": [1]})
    trainer = fit(FedAvgStrategy(num_clients=3), DataLoader(rows, 2, num_workers=1), Collected)
    results = trainer.strategy.client_metrics()
    assert results == {"mse": {"a": 4, "c": 25}, "rmse": {"a": 2, "c": 5}, "r2": {"a": 0}}


@pytest.mark.parametrize("logs_size", [True, False])
def test_detection_batches_are_weighted_by_their_images(logs_size):
    class Detector(Constant):
        def validation_step(self, batch, batch_idx):
            images = batch["images"] if logs_size else batch[0]
            self.mae.update(torch.tensor(0.0), images[0].mean())
            self.log("mae", self.mae)
            if logs_size:
                self.log("error", images[0].mean(), batch_size=len(images))

    images = [[torch.full((3, 2, 2), value)] * count for value, count in [(8.0, 1), (0.0, 7)]]
    val = ClientLoaders([[{"images": each} if logs_size else (each, [{}] * len(each))] for each in images] + [None])
    metrics = fit(FedAvgStrategy(num_clients=3, evaluate="personal"), val, Detector).callback_metrics
    assert metrics["mae"] == metrics["error" if logs_size else "mae"] == 1


@pytest.mark.integration
@pytest.mark.filterwarnings("error:.*plot.*could not be")
def test_the_monitor_saves_the_matrix_and_held_out_clients(tmp_path):
    strategy = FedAvgStrategy(num_clients=3, evaluate="both", cross_evaluate=True)
    fit(strategy, sites("bcd"), callbacks=[FederationMonitor(str(tmp_path))])
    summary = FederationSummary.read(tmp_path / "federation.json")
    assert summary.matrices["error"]["a"] == {"b": 1, "c": 8, "d": 19}
    assert summary.client_metrics["error/clients_mean"] == {"1": 0, "2": 0}
    assert summary.held_out_metrics["error/clients_mean"] == {"d": 16}
    assert (tmp_path / "matrix.png").exists()


@pytest.mark.parametrize(("limit", "omitted"), [(1, 2), (4, 1), (0.5, 1), (5, 0), (1.0, 0)])
def test_a_limit_of_batches_says_how_many_clients_it_omits(limit, omitted, recwarn):
    trainer = fit(FedAvgStrategy(evaluate="personal"), sites("abc"), limit_val_batches=limit)
    warned = [str(each.message) for each in recwarn if "can omit" in str(each.message)]
    assert [f"last {omitted} of its 3" in text for text in {*warned}] == [True] * bool(omitted)
    assert len(trainer.strategy.client_metrics()["error"]) == 3 - omitted
