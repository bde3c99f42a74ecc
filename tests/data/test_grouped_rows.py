"""Sites, persons and classes are still told apart when data is merged, split or relabelled."""

import json

import numpy as np
import pandas as pd
import pytest
from federations import silent_trainer

from lightning_fed import FedAvgStrategy
from lightning_fed.callbacks import TableMonitor
from lightning_fed.comparison.inputs import changed_inputs, record_inputs
from lightning_fed.data import ClientDataModule
from lightning_fed.data.labels import labels_of
from lightning_fed.modules import TabularModel
from lightning_fed.partition.domain_clients import deal_domains


def table(rows, first_person=0):
    x, noise = np.random.default_rng(first_person).normal(size=(2, rows))
    numbers = first_person + np.arange(rows)
    return pd.DataFrame({"site": numbers % 4, "person": numbers, "x": x, "y": (x + noise > 0).astype(int)})


def fitted(folder, val=None, num_clients=4, split=0.2, **options):
    columns = {"client_column": "site", "person_column": "person"}
    data = ClientDataModule(table(120), val, num_clients=num_clients, client_eval_split=split, **columns)
    strategy, module = FedAvgStrategy(num_clients=num_clients, **options), TabularModel("y", lr=0.05)
    silent_trainer(strategy, max_epochs=1, callbacks=TableMonitor(), default_root_dir=folder).fit(module, data)
    return module


@pytest.mark.parametrize("num_clients", [3, 4])
def test_the_id_of_a_merged_site_is_not_taken_for_a_client(num_clients, tmp_path, recwarn):
    fitted(tmp_path, num_clients=num_clients, evaluate="personal", own_parameters=["network.2.*"]).predict(table(2))
    assert any("fit was personalized" in str(each.message) for each in recwarn) == (num_clients == 3)


def test_repeated_visits_do_not_narrow_an_interval(tmp_path):
    widths = []
    for visits in (1, 10):
        fitted(folder := tmp_path / str(visits), pd.concat([table(40, 1000)] * visits, ignore_index=True), split=0.0)
        _, low, high = json.loads(next(folder.rglob("scores.json")).read_text())["scores"]["federated"]["auroc"]
        widths.append(high - low)
    assert widths[1] == pytest.approx(widths[0], rel=0.3)


def test_a_monitor_says_that_it_has_no_scores(tmp_path):
    with pytest.warns(UserWarning, match="keeps no best round"):
        fitted(tmp_path, evaluate="clients")


def test_a_comparison_notices_changed_files_behind_a_pattern(tmp_path):
    (run := tmp_path / "run").mkdir()
    (run / "config.yaml").write_text(json.dumps({"data": {"init_args": {"train": f"{tmp_path}/*.csv"}}}))
    (tmp_path / "a.csv").write_text("x\n1\n")
    record_inputs(run)
    assert not changed_inputs(run)
    (tmp_path / "a.csv").write_text("x\n22\n")
    assert changed_inputs(run) == [f"{tmp_path}/*.csv"]


def test_labels_warn_if_a_transform_merges_classes():
    class Parities(list):
        targets = range(4)

        def target_transform(self, label):
            return label % 2

    with pytest.warns(UserWarning, match="merges classes"):
        labels_of(Parities(range(4)))


def test_domains_warn_if_rounding_favours_the_first_clients():
    with pytest.warns(UserWarning, match="200 to 400 samples"):
        deal_domains(np.arange(200).repeat(30), 20, 1.0, np.random.default_rng(0))
