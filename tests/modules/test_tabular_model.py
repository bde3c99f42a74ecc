"""TabularModel learns from raw rows, fits its preprocessing on training rows only, and keeps it in checkpoints."""

from __future__ import annotations

import json
from pathlib import Path

import datasets
import numpy as np
import pandas as pd
import pytest
import torch
import yaml
from documentation import ROOT, example, execute
from federations import silent_trainer
from lightning.pytorch import seed_everything
from site_runs import error_of, run_sites, trainer_of

from lightning_fed import FedAvgStrategy, SampleLevelPrivacy
from lightning_fed.cli import FederatedCLI
from lightning_fed.data import ClientDataModule
from lightning_fed.modules import TabularModel

pytestmark = [pytest.mark.usefixtures("in_tmp_path"), pytest.mark.filterwarnings("ignore:LightningCLI's args")]

PAGE = ROOT / "docs/guides/tables.md"


def patients(size=120, seed=0):
    draw = np.random.default_rng(seed)
    age, sex = draw.integers(20, 80, size), draw.choice(["f", "m"], size)
    dose = np.where(draw.random(size) < 0.2, np.nan, draw.random(size).round(2))
    outcome = np.where(age + 30 * (sex == "m") > 65, "ill", "well")
    site = np.resize(["Ulm", "Bern", "Riga"], size)
    return pd.DataFrame({"site": site, "age": age, "dose": dose, "sex": sex, "outcome": outcome})


def fit(*tables, epochs=1, strategy=None, start=None, target="outcome", drop_missing=None, **settings):
    seed_everything(0, verbose=False)
    model, trainer = (
        TabularModel(target, lr=0.02, **settings),
        silent_trainer(strategy or FedAvgStrategy(), max_epochs=epochs),
    )
    data = ClientDataModule(*tables, client_column="site", client_eval_split=0.2, drop_missing=drop_missing)
    trainer.fit(model, data, ckpt_path=start)
    return model


def inputs_of(model):
    return json.loads(model.get_extra_state())["inputs"]


def test_a_checkpoint_alone_predicts_raw_rows():
    model, new = fit(patients(), epochs=6), patients(seed=1)
    assert model.trainer.strategy.num_clients == 3
    model.trainer.save_checkpoint("model.ckpt", weights_only=True)
    loaded = TabularModel.load_from_checkpoint("model.ckpt", weights_only=True)
    new[["sex", "dose", "age"]].rename(columns=str.upper).to_csv("new.csv", sep=";", decimal=",")
    pd.testing.assert_frame_equal(predicted := loaded.predict("new.csv"), model.predict(new))
    assert (accuracy := (predicted.outcome == new.outcome).mean()) > 0.9
    data = ClientDataModule(new, test=new, client_column="site")
    (tested,) = silent_trainer(FedAvgStrategy()).test(TabularModel("outcome"), data, "model.ckpt", verbose=False)
    assert tested["test/acc"] == pytest.approx(accuracy)
    average = new.assign(age=inputs_of(model)["age"]["center"])
    pd.testing.assert_frame_equal(loaded.predict(new.assign(age=None)), loaded.predict(average))
    with pytest.warns(UserWarning, match="column 'sex' has an unknown category"):
        pd.testing.assert_frame_equal(loaded.predict(new.assign(sex="x")), loaded.predict(new.assign(sex=None)))


def test_regression_reports_the_unit_of_the_target():
    train, val = (rows.assign(outcome=1000.5 * rows.age) for rows in (patients(), patients(seed=1)))
    model = fit(train, val, epochs=6)
    errors, logged = model.predict(val).outcome - val.outcome, model.trainer.callback_metrics
    assert float(logged["val/mae"]) == pytest.approx(errors.abs().mean(), rel=1e-4)
    assert float(logged["val/rmse"]) == pytest.approx((errors**2).mean() ** 0.5, rel=1e-4)
    assert logged["val/rmse"] < 0.4 * val.outcome.std()


@pytest.mark.filterwarnings("ignore:.*unknown category")
def test_held_out_rows_do_not_change_the_model():
    model = fit(rows := patients())
    held_out = np.concatenate(model.trainer.datamodule.train_dataset.client_eval_indices)
    assert inputs_of(model)["age"]["center"] == pytest.approx(rows.age.drop(held_out).mean())
    rows.loc[held_out, ["age", "sex"]] = 900, "x"
    changed = fit(datasets.Dataset.from_pandas(rows))
    assert inputs_of(changed) == inputs_of(model)
    assert torch.equal(changed.network[0].weight, model.network[0].weight)


def test_resuming_is_exact():
    fit(patients()).trainer.save_checkpoint("1.ckpt")
    resumed, whole = fit(patients(), epochs=2, start="1.ckpt"), fit(patients(), epochs=2)
    assert torch.equal(resumed.network[0].weight, whole.network[0].weight)


def test_ids_and_dates_are_left_out_and_codes_are_categories():
    unused = {
        "row": range(120),
        "PatientID": range(120, 0, -1),
        "name": [f"p{n}" for n in range(120)],
        "day": "1.2.2024",
    }
    patients().assign(**unused, zip=["007", "7"] * 60, ward=[1, 2] * 60).to_csv("rows.csv")
    with pytest.warns(UserWarning) as caught:
        inputs = inputs_of(fit("rows.csv", columns={"ward": "category"}, ignore=["dose"]))
    assert all(any(f"{name!r} is not used" in str(each.message) for each in caught) for name in unused)
    assert [*inputs] == ["age", "sex", "ward", "zip"]
    assert (inputs["zip"], inputs["ward"]) == ({"categories": ["007", "7"]}, {"categories": ["1", "2"]})


def test_ids_that_are_mostly_numbers_are_left_out():
    rows = patients().assign(ticket=[str(900 - n) if n % 3 else f"PC {n}" for n in range(120)])
    with pytest.warns(UserWarning, match="'ticket' is not used"):
        assert [*inputs_of(fit(rows))] == ["age", "dose", "sex"]


def test_drop_missing_equals_removing_the_rows():
    rows = patients().assign(site=[1, 2, 3] * 40).replace("well", "none").astype(object)
    rows.loc[2, "site"] = rows.loc[4, "outcome"] = None
    rows.to_csv("rows.csv", na_rep="NA")
    with pytest.warns(UserWarning, match="line 4: column 'site' has NA among numbers"):
        assert ClientDataModule("rows.csv", client_column="site").num_clients == 4
    model = fit("rows.csv", "rows.csv", drop_missing=["site", "outcome"])
    assert torch.equal(model.network[0].weight, fit(rows.drop([2, 4])).network[0].weight)
    assert len(model.trainer.datamodule.datasets.val) == 118
    for source, columns, message in (
        ("rows.csv", ["site"], r"line 6: column 'outcome'.*drop_missing\+=outcome"),
        (rows, ["site"], "row 4 .* column 'outcome'"),
        (rows, ["sit"], "Did you mean 'site'"),
        (rows.assign(age=np.nan), ["age"], "leaves no rows"),
        (rows.to_dict("records"), ["site"], "needs a file or a DataFrame"),
    ):
        with pytest.raises(ValueError, match=message):
            fit(source, drop_missing=columns)


def test_the_shipped_strategy_learns_a_class_that_only_one_site_has():
    classes = np.repeat([0, 1, 0, 2, 0], [44, 124, 56, 68, 52])
    inputs = np.array([[0, 0], [4, 6], [4, 0]])[classes] + np.random.default_rng(0).normal(size=(344, 2))
    rows = pd.DataFrame(inputs, columns=["x", "y"])
    rows = rows.assign(site=np.repeat([0, 1, 2], [168, 124, 52]), outcome=np.array([*"abc"])[classes])
    config = yaml.safe_load((ROOT / "configs/table.yaml").read_text())
    seed_everything(0, verbose=False)
    trainer = silent_trainer(FedAvgStrategy(**config["trainer"]["strategy"]["init_args"]), max_epochs=30)
    model = TabularModel("outcome", **config["model"]["init_args"])
    trainer.fit(
        model, ClientDataModule(rows, client_column="site", batch_size=config["data"]["init_args"]["batch_size"])
    )
    assert (model.predict(rows[classes == 2]).outcome == "c").mean() > 0.5


def test_counts_with_an_open_last_level_are_categories():
    levels = ["0", "1", "2", "3+"]
    assert inputs_of(fit(patients().assign(children=levels * 30)))["children"] == {"categories": levels}


def test_integer_targets():
    rows = patients().assign(outcome=[1, 2, 5, 10] * 30)
    with pytest.warns(UserWarning, match="4 different integers, which are treated as classes"):
        model = fit(rows)
    assert model.classes == ("1", "2", "5", "10") and model.predict(rows).outcome.isin(rows.outcome).all()
    assert fit(rows, task="regression").classes == ()


def with_cell(column, value):
    rows = patients().astype(object)
    rows.loc[5, column] = value
    return rows


@pytest.mark.parametrize(
    ("tables", "settings", "message"),
    [
        ([patients()], {"target": "outcom"}, "no column 'outcom'. Did you mean 'outcome'"),
        ([patients()], {"ignore": ["height"]}, "no column 'height'"),
        ([patients(), patients().drop(columns="age")], {}, "val has no column 'age'"),
        ([patients().assign(outcome="ill")], {}, "only one class"),
        ([with_cell("outcome", None)], {}, "row 5 .* is the target, but has no value"),
        ([patients().assign(outcome=["ill", "well", "Ill", "ill"] * 30)], {}, "only in case"),
        ([with_cell("age", "Secret")], {}, "row 5 .* 'age' has text among its numbers"),
        ([with_cell("age", np.inf)], {}, "row 5 .* 'age' is infinite"),
        ([patients(), None, with_cell("outcome", "Secret")], {}, "test, row 5 .* a class that the model does not know"),
    ],
)
def test_bad_tables_are_rejected(tables, settings, message):
    with pytest.raises(ValueError, match=message) as error:
        fit(*tables, **settings)
    assert "Secret" not in str(error.value)


def test_privacy_and_sites_need_declared_columns():
    private = FedAvgStrategy(sample_privacy=SampleLevelPrivacy(clip=1.0, noise_multiplier=1.0, delta=1e-5))
    for strategy, reason in ((private, "epsilon"), (FedAvgStrategy(data="own"), "each site")):
        with pytest.raises(ValueError, match=rf"{reason}.* for \['age', 'dose', 'outcome'\]"):
            fit(patients(), strategy=strategy, columns={"sex": ["f", "m"], "age": "number"})


def fit_at_site(site):
    def predictions(oldest):
        columns = {"age": {"min": 0, "max": oldest}, "sex": ["f", "m"], "outcome": ["ill", "well"]}
        model = TabularModel("outcome", columns=columns, ignore=["site", "dose"])
        data = ClientDataModule(patients(40, site), num_clients=1, client_eval_split=0.2)
        trainer_of(FedAvgStrategy(data="own"), 1).fit(model, data)
        return model.predict(patients(5))["p(ill)"].tolist()

    return predictions(100), error_of(predictions, 100 + site)


@pytest.mark.integration
def test_sites_must_declare_the_same_columns(tmp_path):
    first, second = run_sites([1, 1], tmp_path, fit_at_site)
    assert first == second and "Declare the same columns everywhere" in first[1]


def run_example_at_site(site):
    patients(150, site).drop(columns="site").to_csv("patients.csv", index=False)
    seed_everything(site, verbose=False)
    execute(PAGE, example(PAGE, "sites"))
    return TabularModel.load_from_checkpoint("checkpoints/last.ckpt").predict(patients(seed=9))


@pytest.mark.integration
def test_the_example_of_sites(tmp_path):
    first, second = run_sites([1, 1], tmp_path, run_example_at_site)
    pd.testing.assert_frame_equal(first, second)
    assert (first.outcome == patients(seed=9).outcome).mean() > 0.8


@pytest.mark.integration
def test_the_python_example():
    patients().to_csv("patients.csv")
    (new := patients(seed=1)).drop(columns="outcome").to_csv("new_patients.csv")
    assert (execute(PAGE, example(PAGE, "table"))["predictions"].outcome == new.outcome).mean() > 0.8


@pytest.mark.integration
@pytest.mark.parametrize("is_private", [False, True])
def test_the_shipped_config(is_private, monkeypatch):
    monkeypatch.setattr("matplotlib.figure.Figure.savefig", lambda self, path, **_: Path(path).touch())
    patients(600).to_csv("patients.csv")
    Path("private.yaml").write_text(example(PAGE, "private", "yaml")[0])
    configs = [f"--config={ROOT / 'configs/table.yaml'}", *["--config=private.yaml"] * is_private]
    options = "--data.train patients.csv --data.client_column site --model.target outcome --trainer.max_epochs 2"
    cli = FederatedCLI(["fit", *configs, *options.split()])
    assert cli.trainer.strategy.round == (2 if is_private else 10)
    assert np.isfinite(cli.trainer.strategy.client_epsilons()).tolist() == [is_private] * 3
    loaded = TabularModel.load_from_checkpoint(cli.trainer.checkpoint_callback.last_model_path, weights_only=True)
    pd.testing.assert_frame_equal(loaded.predict("patients.csv"), cli.model.predict("patients.csv"))
    if is_private:
        assert inputs_of(loaded)["age"] == {"center": 50, "scale": 25}
    else:
        assert cli.trainer.callback_metrics["val/acc"] > 0.7
