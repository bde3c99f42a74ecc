"""From a fit on a table to its best round, report and predictions."""

import json
import re
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from site_runs import run_sites, trainer_of
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import r2_score, roc_auc_score

import lightning_fed as fed
from lightning_fed.callbacks import FederationMonitor, TableMonitor
from lightning_fed.cli import FederatedCLI, main
from lightning_fed.data import ClientDataModule
from lightning_fed.modules import TabularModel
from lightning_fed.report import write_report

pytestmark = [pytest.mark.usefixtures("in_tmp_path"), pytest.mark.filterwarnings("ignore:LightningCLI's args")]

COLUMNS = {"x": {"min": -2, "max": 2}, "y": ["ill", "well"]}
COMMAND = "--config table.yaml --data.train rows.csv --data.client_column site --model.target y"
LAST = "logs/version_0/checkpoints/last.ckpt"


def table(size=240):
    """The sites have opposite rules."""
    x, sign = np.random.default_rng(0).normal(size=size), np.resize([1, -1], size)
    return pd.DataFrame({"site": np.resize(["07", "7"], size), "x": x, "y": np.where(x * sign > 0, "ill", "well")})


def fit(strategy, rows=None, epochs=3, start=None, callbacks=(), **settings):
    seed_everything(0, verbose=False)
    outputs = {
        "callbacks": [TableMonitor(), ModelCheckpoint(save_last=True), *callbacks],
        "logger": CSVLogger(".", "logs"),
    }
    trainer = silent_trainer(strategy, max_epochs=epochs, enable_checkpointing=True, **outputs)
    data = ClientDataModule(
        table() if rows is None else rows, client_column="site", client_eval_split=0.25, batch_size=45
    )
    trainer.fit(model := TabularModel("y", **{"lr": 0.05, **settings}), data, ckpt_path=start)
    return model, np.concatenate(data.train_dataset.client_eval_indices)


def record(run="logs/version_0"):
    return json.loads(Path(run, "table/scores.json").read_text())


def sections(run="logs"):
    parts = write_report(run).read_text(encoding="utf-8").split("<main>")[1].split("</section>")
    return [" ".join(re.sub(r"(?s)<script.*?</script>|<[^>]+>", " ", part).split()) for part in parts]


def predict(*arguments):
    with pytest.raises(SystemExit) as stop:
        main(["predict", *arguments])
    return stop.value.code


def test_the_report_begins_with_the_verdict_and_baselines():
    model, held_out = fit(fed.FedAvgStrategy(), rows := table().assign(day="2024-01-02"))
    train, test, scores = rows.drop(held_out), rows.iloc[held_out], record()["scores"]
    pooled = LogisticRegression().fit(train[["x"]], train.y).decision_function(test[["x"]])
    assert scores["pooled"]["auroc"][0] == pytest.approx(roc_auc_score(test.y, pooled))
    assert scores["constant"]["auroc"][0] == 0.5 and scores["alone"]["auroc"][0] > 0.98
    last = roc_auc_score(test.y, model.predict(test)["p(well)"])
    assert float(model.trainer.callback_metrics["val/auroc"]) == pytest.approx(last, abs=0.02)
    first, confusion, columns, sites, *_ = found = sections()
    assert "no better than" in first and "did not help" in first and "not independent" in first
    assert "truly ill" in confusion and "day (holds dates)" in columns and "07 30" in sites
    assert "Epsilon" not in "".join(found)


def test_the_best_round_survives_a_resume():
    for epochs, start in ((2, None), (5, LAST), (5, None)):
        fit(fed.FedAvgStrategy(), epochs=epochs, start=start)
    resumed, whole = record("logs/version_1"), record("logs/version_2")
    losses = pd.read_csv("logs/version_2/metrics.csv")["val/loss"].dropna()
    assert resumed["best_round"] == whole["best_round"] == losses.argmin() + 1 and resumed["scores"] == whole["scores"]
    table().to_csv("rows.csv")
    assert predict("logs/version_1", "rows.csv") == predict("logs/version_2/table/best.ckpt", "rows.csv") == 0
    assert Path("predictions.csv").read_text() == Path("predictions-2.csv").read_text()


@pytest.mark.parametrize("level", ["sample", "user"])
def test_a_private_report_marks_every_figure_of_the_data(level, monkeypatch):
    monkeypatch.setattr("matplotlib.figure.Figure.savefig", lambda self, path, **_: Path(path).touch())
    name, kind = ("privacy", fed.UserLevelPrivacy) if level == "user" else ("sample_privacy", fed.SampleLevelPrivacy)
    options = {name: kind(clip=1.0, noise_multiplier=1.0, delta=1e-5), "weighting": "uniform"}
    fit(
        fed.FedAvgStrategy(**options),
        epochs=1,
        callbacks=[FederationMonitor()],
        columns=COLUMNS,
        class_weights={"ill": 2},
    )
    marked = [text for text in sections() if re.match("Is this|Confusion|Each site|Results|Data distribution", text)]
    assert len(marked) >= 4 and all("Epsilon does not cover" in text for text in marked)
    assert [path.name for path in Path("logs/version_0/table").iterdir()] == ["scores.json"]
    with pytest.raises(ValueError, match="public weights"):
        fit(fed.FedAvgStrategy(**options), columns=COLUMNS, class_weights="balanced")


def test_class_weights_move_the_probability():
    rows = table(80).assign(x=0.0, y=np.where(np.arange(80) < 16, "ill", "well"))
    for weights, expected in ((None, 0.2), ("balanced", 0.5), ({"ill": 6}, 0.6)):
        model, _ = fit(
            fed.FedAvgStrategy(local_steps=25), rows, 1, class_weights=weights, hidden_layers=0, optimizer="sgd", lr=1
        )
        assert model.predict(rows)["p(ill)"][0] == pytest.approx(expected, abs=0.01)
    with pytest.raises(ValueError, match="among the classes"):
        fit(fed.FedAvgStrategy(), class_weights={"sick": 2})


@pytest.mark.parametrize("strategy", [fed.LocalTrainingStrategy, fed.FedPerStrategy, fed.DittoStrategy])
def test_each_row_gets_the_model_of_its_site(strategy):
    model, held_out = fit(strategy())
    rows, loaded = table().iloc[np.sort(held_out)], TabularModel.load_from_checkpoint(LAST)
    pd.testing.assert_frame_equal(predicted := loaded.predict(rows), model.predict(rows))
    assert 0.8 < (predicted.y == rows.y).mean() == pytest.approx(float(model.trainer.callback_metrics["val/acc"]))
    best = TabularModel.load_from_checkpoint("logs/version_0/table/best.ckpt").predict(rows)
    assert roc_auc_score(rows.y, best["p(well)"]) == pytest.approx(record()["scores"]["kept"]["auroc"][0])
    fed.export_client(LAST, "7", "7.ckpt")
    exported = TabularModel.load_from_checkpoint("7.ckpt").predict(rows)
    pd.testing.assert_frame_equal(exported, loaded.predict(rows.assign(site=7.0)))
    model.trainer.save_checkpoint("weights.ckpt", weights_only=True)
    torch.save({key: value for key, value in torch.load(LAST).items() if key != "table_site_models"}, LAST)
    for unsure, given in (
        (loaded, rows.assign(site="new")),
        (loaded, rows[["x"]]),
        *((TabularModel.load_from_checkpoint(path), rows) for path in ("weights.ckpt", LAST)),
    ):
        with pytest.warns(UserWarning, match="export_client"):
            unsure.predict(given)


def test_predictions_keep_rows_and_ids_and_escape_formulas():
    model, _ = fit(fed.FedAvgStrategy(), table().replace({"ill": "=ill", "well": "+well"}), 1)
    ids = ["007", "=1+1", "@a", "-2+3", "-2.5", "NA", "Zoë;=1"]
    (rows := table(7).assign(**{"=id": ids})).to_csv("rows.csv", index=False)
    assert predict("logs", "rows.csv") == predict("logs", "rows.csv", "--out", "out.parquet") == 0
    written, expected = pd.read_csv("predictions.csv", keep_default_na=False), model.predict(rows)
    assert written["'=id"].tolist() == ["007", "'=1+1", "'@a", "'-2+3", *ids[4:]]
    assert written.predicted_y.equals("'" + expected.y) and np.allclose(written["p(=ill)"], expected["p(=ill)"])
    assert pd.read_parquet("out.parquet")["=id"].tolist() == ids
    for wrong in ("logs rows.csv --out rows.csv", "logs rows.csv --out a.txt", "rows.csv logs", "none rows.csv"):
        assert predict(*wrong.split()) == 2


def fit_at_site(site):
    data = ClientDataModule(table(100 + 20 * site)[["x", "y"]], num_clients=1, client_eval_split=0.25)
    trainer = trainer_of(fed.FedAvgStrategy(data="own"), 1, [TableMonitor()], default_root_dir=".")
    trainer.fit(TabularModel("y", columns=COLUMNS), data)
    return sections(f"site_{site}")[0]


@pytest.mark.integration
def test_a_site_reports_its_own_rows(tmp_path):
    for text, count in zip(run_sites([1, 1], tmp_path, fit_at_site), (25, 30)):
        assert f"{count} rows of this site" in text and "alone" in text and "one place" not in text


def command(options, subcommand="fit"):
    return FederatedCLI(f"{subcommand} {COMMAND} --trainer.accelerator cpu {options}".split())


@pytest.mark.integration
def test_the_config_learns_from_small_unlike_sites_and_predicts():
    draw = np.random.default_rng(0)
    x = draw.lognormal(size=(12, 4)).repeat(20, axis=0) + 0.2 * draw.normal(size=(240, 4))
    rows = pd.DataFrame(x, columns=[*"abcd"]).assign(site=np.arange(240) // 20, y=x @ [3, -2, 1, 2])
    rows.to_csv("rows.csv", index=False)
    command("--trainer.max_epochs 10 --trainer.callbacks [TableMonitor]")
    assert record("runs/table/version_0")["scores"]["federated"]["r2"][0] > 0.95
    assert "true y" in sections("runs/table")[1]
    command("--ckpt_path runs/table/version_0/table/best.ckpt --data.test rows.csv --out out.csv", "predict")
    assert r2_score(rows.y, pd.read_csv("out.csv").predicted_y) > 0.95


@pytest.mark.integration
def test_a_run_of_local_epochs_keeps_its_settings(monkeypatch):
    monkeypatch.setattr("matplotlib.figure.Figure.savefig", lambda self, path, **_: Path(path).touch())
    table().to_csv("rows.csv", index=False)
    command("--trainer.max_epochs 1 --trainer.strategy.local_epochs 1")
    cli = command("--trainer.max_epochs 2 --ckpt_path last")
    assert "version_0" in str(cli.trainer.ckpt_path) and (cli.model.optimizer, cli.trainer.strategy.round) == (
        "adamw",
        2,
    )
