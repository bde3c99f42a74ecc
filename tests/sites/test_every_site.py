"""Every site gets its own warnings, progress, plots and report, and none of another site's data."""

import os
import warnings
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
import yaml
from lightning.pytorch.callbacks import (
    EarlyStopping,
    EMAWeightAveraging,
    ModelCheckpoint,
    StochasticWeightAveraging,
    TQDMProgressBar,
)
from site_runs import Net, error_of, named, run_sites, trainer_of, training_loader, validation_loader, weights_of
from sklearn.metrics import roc_auc_score
from torch.utils.data import DataLoader, IterableDataset

from lightning_fed import callbacks, cli
from lightning_fed.cli import columns, report
from lightning_fed.modules import TabularModel

pytestmark = pytest.mark.integration


def heard_in(function, *args, **kwargs):
    with warnings.catch_warnings(record=True) as heard:
        warnings.simplefilter("always")
        function(*args, **kwargs)
    return "\n".join(str(each.message) for each in heard)


def table_of(site):
    generator, rows = np.random.default_rng(site), 120 + 40 * site
    age, sex = generator.normal(40 + 12 * site, 10, rows).round(), generator.choice(["f", "m"], rows)
    outcome = np.where(age + generator.normal(0, 8, rows) > 55, "ill", "well")
    table = pd.DataFrame({"age": age, "sex": sex, "dose": generator.uniform(0, 5, rows), "outcome": outcome})
    table[("patient_id", "mrn", "chart_no")[site]] = [f"P{site}{row:04d}" for row in range(rows)]
    if site == 1:
        table["sex"] = table["sex"].map({"f": "female", "m": "male"})
    return table.assign(dose=table["dose"] + 12) if site == 2 else table


def fit_table(site, declared):
    options = ["--data.train=patients.csv", "--ckpt_path=last", "--trainer.max_epochs=4"]
    kept = []
    TabularModel.on_validation_batch_end = lambda module, outputs, batch, *_: kept.append((outputs["predicted"], batch))
    heard = heard_in(cli.FederatedCLI, ["fit", "--config=table_sites.yaml", f"--config={declared}", *options])
    report.main(["runs/sites"])
    predicted, (_, targets) = kept[-1]
    return heard, predicted[:, 1].tolist(), targets.tolist()


def test_tables_at_sites_need_no_code(tmp_path):
    folders = [tmp_path / f"site{site}" for site in range(3)]
    for site, folder in enumerate(folders):
        folder.mkdir()
        table_of(site).to_csv(folder / "patients.csv", index=False)
    columns.main([str(folders[0] / "patients.csv"), "--target=outcome", f"--out={tmp_path / 'columns.yaml'}"])
    heard, predicted, targets = zip(*run_sites((1, 1, 1), tmp_path, fit_table, tmp_path / "columns.yaml"))
    assert [("'sex'" in each, "'dose'" in each) for each in heard] == [(False, False), (True, False), (False, True)]
    models = [torch.load(folder / "runs/sites/checkpoints/last.ckpt")["state_dict"] for folder in folders]
    assert all(torch.equal(each["network.0.weight"], models[0]["network.0.weight"]) for each in models)
    for site, folder in enumerate(folders):
        logged = pd.read_csv(folder / f"runs/sites/metrics_site_{site}.csv").groupby("name")["value"].last()
        pooled = roc_auc_score(np.concatenate(targets), np.concatenate(predicted))
        assert logged["val/auroc"] == pytest.approx(pooled, abs=2e-3)
        page = (folder / "runs/sites/report.html").read_text()
        assert f"Measured on {len(targets[site])} rows of this site" in page and f"val/loss/site_{site}" in page
        assert ("unknown category" in page, "Check its unit" in page) == (site == 1, site == 2)
        assert "Run summary" in page and "seed_everything" in page and f"site_{(site + 1) % 3}" not in page


def test_the_draft_shows_no_rare_value(tmp_path):
    table = table_of(0).assign(smoker=["no", "yes"] * 60, ward=["007", "B"] * 59 + ["rare"] * 2, site="north")
    table.loc[0, "age"], table["last_name"] = 117, [f"Name{row % 30}" for row in range(120)]
    table.to_csv(tmp_path / "rows.csv", index=False)
    arguments = [str(tmp_path / "rows.csv"), "--target=Outcome", f"--out={tmp_path / 'columns.yaml'}"]
    assert columns.main(arguments) == 0
    text = (tmp_path / "columns.yaml").read_text()
    assert yaml.safe_load(text)["model"]["init_args"]["columns"] == {
        "outcome": ["ill", "well"],
        "age": {"min": 20, "max": 60},
        "sex": ["f", "m"],
        "dose": {"min": 0, "max": 5},
        "smoker": ["no", "yes"],
        "ward": ["007", "B"],
    }
    assert not any(secret in text for secret in ("rare", "117", "P00", "Name1", "north"))
    with pytest.raises(SystemExit):
        columns.main(arguments)
    assert (tmp_path / "columns.yaml").read_text() == text


def differ(site):
    def fit(optimizer=None, gamma=0.5, **settings):
        module = Net()
        optimizer = torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.5, **optimizer or {})
        module.configure_optimizers = lambda: ([optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma)])
        trainer = trainer_of(named("fedavg", data="own"), 1, **settings)
        heard = heard_in(trainer.fit, module, training_loader(site), validation_loader(site))
        return [line for line in heard.splitlines() if ", but site" in line]

    return [
        fit(gradient_clip_val=site or None),
        fit({"nesterov": bool(site)}),
        fit({"weight_decay": site / 10, "dampening": site / 10}),
        fit(gamma=0.5 + site / 10),
        fit(callbacks=[callbacks.SharpnessAware(rho=0.1 + site / 10)]),
        fit(callbacks=[callbacks.Grokfast()] * site),
        fit(callbacks=[EarlyStopping("val/loss", patience=3 + site)]),
        fit({"foreach": bool(site)}, gradient_clip_val=0 if site else None, enable_progress_bar=bool(site)),
    ]


def test_all_sites_are_warned_of_different_settings(tmp_path):
    expected = "gradient_clip_val", "nesterov", "weight_decay", "gamma", "rho", "Grokfast", "patience"
    for *heard, harmless in run_sites((1, 1), tmp_path, differ):
        assert [name in "".join(lines) for name, lines in zip(expected, heard, strict=True)] == [True] * len(expected)
        assert "dampening" in heard[2][0] and not harmless


class Broken(IterableDataset):
    def __iter__(self):
        raise KeyError("Jane Roe")


def open_broken_data(site):
    loader = DataLoader(Broken()) if site else training_loader(site)
    return error_of(trainer_of(named("fedavg", data="own")).fit, Net(), loader)


def test_an_error_reaches_other_sites_without_its_message(tmp_path):
    other, own = run_sites((1, 1), tmp_path, open_broken_data)
    assert "Jane Roe" in own and "Jane Roe" not in other and "KeyError" in other and "site 1" in other.lower()


def watch(site):
    bar, monitors = TQDMProgressBar(), [callbacks.NeuralCollapseMonitor(every_n_epochs=1)]
    trainer_of(named("fedavg", data="own"), 1, [bar, *monitors], enable_progress_bar=True).fit(
        Net(), training_loader(site)
    )
    return bar.is_enabled, sorted({str(path.parent) for path in Path().rglob("*.png")})


def test_each_site_has_a_progress_bar_and_plots(tmp_path):
    first, second, third = run_sites((1, 2), tmp_path, watch)
    assert (first, second) == ((True, ["neural_collapse"]), (True, ["site_1/neural_collapse"])) and not third[0]


def monitors():
    kinds = [
        "GradientWeightAlignment",
        "HessianSpectrum",
        "LocalLipschitz",
        "NeuralCollapseMonitor",
        "SharpnessMonitor",
    ]
    measuring = [getattr(callbacks, kind)(every_n_epochs=1) for kind in kinds]
    others = callbacks.FederationMonitor(), callbacks.GeometryReport(), callbacks.HealthMonitor()
    return [*measuring, *others, callbacks.GradientCoherence(data="val"), callbacks.RoundProgressBar()]


CALLBACKS = {
    "monitors": monitors,
    "moving averages": lambda: [callbacks.SharpnessAware(), callbacks.Grokfast(), EMAWeightAveraging(decay=0.9)],
    "orthogonal": lambda: [callbacks.OrthogonalGradient(), StochasticWeightAveraging(0.05, 1, device=None)],
    "median": lambda: [callbacks.MedianGradient(0.1)],
}


def resume_with_callbacks(site, root, names, epochs):
    results = []
    for kind, make in CALLBACKS.items():
        (folder := root / kind / str(names[site])).mkdir(parents=True, exist_ok=True)
        os.chdir(folder)
        module, used = Net(), [*make(), ModelCheckpoint("saved", save_last=True)]
        trainer = trainer_of(named("fedavg", data="own"), epochs, used, enable_progress_bar=kind == "monitors")
        data = training_loader(names[site]), validation_loader(names[site])
        assert "could not be drawn" not in heard_in(trainer.fit, module, *data, ckpt_path="last")
        assert trainer.strategy.round == epochs
        results.append(weights_of(module))
    return results


def test_callbacks_resume_after_sites_have_joined_or_left(tmp_path):
    for epochs, names in enumerate([(0, 1), (2, 0, 1), (2, 1)], 2):
        first, *others = run_sites((1,) * len(names), tmp_path, resume_with_callbacks, tmp_path, names, epochs)
        differing = [kind for each in others for kind, *models in zip(CALLBACKS, first, each) if models[0] != models[1]]
        assert not differing, names
