"""Held-out rows are other persons' with the same share of classes; ids are no inputs, and totals no samples."""

from __future__ import annotations

import json

import numpy as np
import pandas as pd
import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import seed_everything

from lightning_fed import FedAvgStrategy, SampleLevelPrivacy
from lightning_fed.data import ClientDataModule
from lightning_fed.data.hold_out import split_by_person
from lightning_fed.modules import TabularModel

pytestmark = [pytest.mark.usefixtures("in_tmp_path"), pytest.mark.filterwarnings("ignore:Column .* is not used")]

ORDER = np.random.default_rng(1).permutation(120)


def people(**more):
    draw = np.random.default_rng(0)
    columns = {"age": draw.integers(20, 80, 120), "site": np.repeat(["a", "b"], 60), "dose": draw.random(120).round(4)}
    return pd.DataFrame({**columns, "outcome": draw.choice(["ill", "well"], 120), **more})


def visits(**more):
    """The index is the person."""
    return pd.concat([people(**more).assign(visit=visit) for visit in range(3)])


def module(rows, **settings):
    return ClientDataModule(rows, client_column="site", client_eval_split=0.2, batch_size=200, **settings)


def for_model(rows, inputs=(), **settings):
    (data := module(rows, **settings)).use_split({"target": "outcome", "inputs": [*inputs]})
    return data


def held_out(data):
    return np.concatenate(data.train_dataset.client_eval_indices).tolist()


def on_both_sides(rows, data):
    return {*rows.index[held_out(data)]} & {*rows.index[np.concatenate(data.train_dataset.client_indices)]}


@pytest.mark.parametrize("name", ["patient_id", "Subject", "MRN", "Fall"])
@pytest.mark.parametrize("ids", [ORDER, 10**6 + 7919 * ORDER, [f"P{n}" for n in ORDER], np.tile(range(1, 61), 2)])
def test_a_persons_rows_stay_together(name, ids):
    data = for_model(rows := visits(**{name: ids}))
    assert data.identifiers == ([name], name) and not on_both_sides(rows, data)
    assert [*map(len, data.train_dataset.client_eval_indices)] == [36, 36]


def test_persons_without_ids_or_at_several_sites():
    data = for_model(rows := visits())
    assert data.identifiers.columns == [] and not on_both_sides(rows, data)
    rows = visits(who=ORDER).assign(site=np.random.default_rng(2).choice([*"abc"], 360))
    assert not on_both_sides(rows, for_model(rows))
    assert len({*for_model(visits(patient_id=np.where(ORDER < 10, np.nan, ORDER))).persons}) == 110 + 30


@pytest.mark.parametrize("ids", [ORDER, 5000 + 2 * ORDER, 10**7 + 7919 * ORDER, np.tile(range(1, 61), 2)])
def test_numbers_of_rows_are_ids(ids):
    assert for_model(people(lfd=ids)).identifiers == (["lfd"], None)


def test_measurements_are_no_ids():
    rows = people(price=ORDER**3 + 9000, year=np.tile(range(1960, 2020), 2), subject=[*"wxyz"] * 30)
    rows = rows.assign(years=rows.age, decade=rows.age // 10, square=rows.age**2, rate=np.sin(rows.year))
    for table in (rows, rows.assign(site="a")):
        assert for_model(table).identifiers == ([], None)


def test_a_few_ties_are_no_persons():
    assert for_model(pd.concat([people(), people()[::6]])).identifiers == ([], None)


def test_a_person_may_have_two_ids():
    assert for_model(visits(patient=ORDER, akte=500 - ORDER)).identifiers == (["akte", "patient"], "patient")


def test_the_user_decides():
    rows = visits(patient_id=ORDER)
    assert on_both_sides(rows, for_model(rows, person_column=False))
    assert for_model(rows, ["patient_id"]).identifiers.columns == []
    assert not on_both_sides(rows, module(rows, person_column="Patient ID"))
    with pytest.raises(ValueError, match="Did you mean 'patient_id'"):
        module(rows, person_column="patient").setup("fit")


def test_other_modules_keep_their_split_with_a_warning():
    data = module(rows := visits(patient_id=ORDER))
    with pytest.warns(UserWarning, match="set person_column='patient_id'"):
        first = data.train_dataloader().dataset.client_eval_indices[0]
    assert {*first} == {*np.random.default_rng([0, 0]).permutation(np.flatnonzero(rows.site == "a"))[:36]}


@pytest.mark.parametrize("sites", [2, 50])
def test_a_rare_class_gets_its_share(sites):
    classes = (np.arange(1000) % 20 == 0).astype(int)
    _, held = split_by_person(np.split(np.arange(1000), sites), 0.2, 0, None, classes)
    assert classes[np.concatenate(held)].sum() == 10 and {*map(len, held)} == {200 // sites}


def test_every_class_and_client_is_trained():
    shards = np.split(np.arange(30), [1, 3, 10])
    for seed in range(20):
        persons, classes = np.random.default_rng(seed).integers(0, 12, (2, 30))
        kept, held = split_by_person(shards, 0.8, seed, persons, classes)
        assert all(map(len, kept)) and {*classes[np.concatenate(kept)]} == {*classes}
        assert not {*persons[np.concatenate(kept)]} & {*persons[np.concatenate(held)]}
        np.testing.assert_equal([*map(np.union1d, kept, held)], shards)


def fit(data, epochs=1, start=None, privacy=None, **settings):
    seed_everything(0, verbose=False)
    trainer = silent_trainer(FedAvgStrategy(sample_privacy=privacy), max_epochs=epochs)
    trainer.fit(model := TabularModel("outcome", **settings), data, ckpt_path=start)
    return model


@pytest.mark.filterwarnings("ignore:Rows with the same")
@pytest.mark.parametrize("is_earlier", [False, True])
def test_a_resumed_run_keeps_its_split(is_earlier, monkeypatch):
    rows = visits(who=ORDER)
    with monkeypatch.context() as patch:
        if is_earlier:
            patch.setattr(ClientDataModule, "use_split", lambda *_: None)
        fit(first := module(rows)).trainer.save_checkpoint("1.ckpt")
    state = (checkpoint := torch.load("1.ckpt"))["state_dict"]
    stored = json.loads(state["_extra_state"])
    assert "who" not in stored["inputs"]
    if is_earlier:
        state["_extra_state"] = json.dumps({key: stored[key] for key in ("inputs", "target")})
        torch.save(checkpoint, "1.ckpt")
    fit(resumed := module(rows), 2, "1.ckpt")
    assert held_out(resumed) == held_out(first) and bool(on_both_sides(rows, resumed)) == is_earlier


def test_indices_that_were_read_or_set_before_the_fit():
    held_out(data := module(people()))
    with pytest.warns(UserWarning, match="indices after the fit"):
        fit(data)
    (data := module(people())).train_dataset.client_eval_indices = [np.array([0]), np.array([60])]
    fit(data)
    assert held_out(data) == [0, 60]


@pytest.mark.integration
def test_a_private_split_does_not_depend_on_the_labels():
    privacy = SampleLevelPrivacy(clip=1.0, noise_multiplier=1.0, delta=1e-5)
    data = ClientDataModule(people(), client_column="site", client_eval_split=0.2)
    fit(data, privacy=privacy, columns={"age": {"min": 0, "max": 99}, "outcome": ["ill", "well"]}, ignore=["dose"])
    assert held_out(data) == held_out(module(people()))


def summary(rows, how="sum", **labels):
    return pd.DataFrame([{**rows[["age", "dose"]].agg(how), **labels}])


ROWS = people()
A, B = ROWS[:60], ROWS[60:]


@pytest.mark.parametrize(
    "parts",
    [
        *([ROWS, summary(ROWS, site=label)] for label in ("Total", "TOTAL:", "All", "合計", None)),
        [summary(ROWS, site="All hospitals"), ROWS],
        [ROWS, summary(ROWS, outcome="Sum"), summary(ROWS, "mean", outcome="Average")],
        [A, summary(A, site="a Total"), B, summary(B, site="b Total"), summary(ROWS, site="Grand Total")],
        [A, summary(A, site="a", outcome="Subtotal"), B, summary(B, site="b", outcome="Subtotal")],
    ],
)
def test_totals_are_skipped(parts):
    (rows := pd.concat(parts)).to_csv("rows.csv", index=False)
    for source in (rows, "rows.csv"):
        with pytest.warns(UserWarning, match=r"(line|row) \d+.* a total"):
            assert module(source).datasets.train.numbers("age").tolist() == ROWS.age.tolist()


def test_totals_that_stay():
    for count in (1, 20, 60):
        assert len(module(people(surgery=np.where(count > ORDER, "total", "partial"))).train_dataset) == 120
    rows = pd.concat([ROWS, summary(ROWS, site="Total")])
    assert module(rows, keep_totals=True).num_clients == 3
    for settings in ({"num_clients": 3}, {"labels": [0] * 121}):
        with pytest.warns(UserWarning, match="a total.* Remove the row"):
            assert len(module(rows, **settings).train_dataset) == 121
