"""Each site's values are its own, in all stages, also if some sites have no data to evaluate on."""

import csv
import os

import pytest
import torch
from hub_runs import run_hub_sites
from hubs import running_hub
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint, RichProgressBar, TQDMProgressBar
from site_runs import SAMPLES, Net, metrics_of, named, run_sites, trainer_of, training_loader, validation_loader
from torch.utils.data import DataLoader
from torchmetrics.classification import BinaryAUROC

from lightning_fed.callbacks import NeuralCollapseMonitor
from lightning_fed.configuration import federated_cli
from lightning_fed.data import ClientLoaders

pytestmark = pytest.mark.integration


class Numbered(Net):
    """Logs its site's number in steps and hooks."""

    def __init__(self, site):
        super().__init__()
        self.site, self.outputs, self.auroc = float(site), [], BinaryAUROC()

    def training_step(self, batch, batch_idx):
        self.log("train", self.site, on_step=True, on_epoch=True)
        return super().training_step(batch, batch_idx)

    def validation_step(self, batch, batch_idx, dataloader_idx=0):
        self.log("step", self.site)
        self.auroc.update(batch[0][:, 0].sigmoid(), batch[1])
        self.outputs.append(torch.tensor(self.site))

    def on_validation_epoch_end(self):
        self.log("auroc", self.auroc)
        self.log("hook", torch.stack(self.outputs).mean())
        self.outputs.clear()

    test_step, on_test_epoch_end = validation_step, on_validation_epoch_end


def assert_covers(metrics, sites, names=("step", "hook")):
    mean = sum(site * SAMPLES[site] for site in sites) / sum(SAMPLES[site] for site in sites)
    for name in names:
        found = {key: value for key, value in metrics.items() if key.partition("/site_")[0] == name}
        assert found == pytest.approx({name: mean} | {f"{name}/site_{site}": site for site in sites})


def personalize(site):
    results = []
    for name in ("ditto", "fedper"):
        module, trainer = Numbered(site), trainer_of(named(name, data="own"), 1, log_every_n_steps=1)
        trainer.fit(module, training_loader(site), validation_loader(site))
        results.append((metrics_of(trainer), *trainer.test(module, validation_loader(site), verbose=False)))
    return results


def test_personalized_values_of_each_site_and_its_own_file(tmp_path):
    for results in run_sites((1, 2, 1), tmp_path, personalize):
        for fitted, tested in results:
            assert_covers(fitted, range(3), ("train", "step", "hook"))
            assert_covers(tested, range(3))
            assert (tested["step/clients_min"], tested["step/clients_max"]) == (0, 2)
    for site in range(3):
        rows = [*csv.DictReader((tmp_path / f"site{site}/metrics_site_{site}.csv").read_text().splitlines())]
        own = [(row["method"], float(row["value"])) for row in rows if row["name"].startswith("step/site_")]
        assert own == [("fit", site), ("test", site)] * 2
        assert {float(row["value"]) for row in rows if row["name"] == "train_step"} == {site}


def list_results(site):
    trainer = trainer_of(named("fedavg", data="own"), 1, [ModelCheckpoint("saved")])
    trainer.fit(Net(), training_loader(site), validation_loader(site))
    return [kind for kind, place in federated_cli.results(trainer) if os.path.exists(place)]


def test_the_command_line_names_each_sites_files(tmp_path):
    assert run_sites((1, 2), tmp_path, list_results) == [
        ["logs", "metrics", "checkpoint"],
        ["metrics", "checkpoint"],
        [],
    ]


def evaluate_without(site, on_peer_loss):
    """Site 0 has no data, which it expresses in several ways."""
    results, own = [], validation_loader(site)
    for name, missing, settings, callbacks in [
        ("fedavg", None, {"enable_progress_bar": True}, [RichProgressBar(), NeuralCollapseMonitor(data="val")]),
        ("dfedsam", DataLoader([]), {"val_check_interval": 0.5, "enable_progress_bar": True}, [TQDMProgressBar()]),
        ("fedavg", own, {} if site else {"limit_val_batches": 0, "limit_test_batches": 0}, []),
        ("fedper", ClientLoaders(lambda client: None), {}, []),
    ]:
        best = ModelCheckpoint(f"best{len(results)}", monitor="step")
        callbacks += [best, EarlyStopping("hook", patience=1)]
        strategy = named(name, data="own", on_peer_loss=on_peer_loss, ping_timeout=60.0)
        module, trainer = Numbered(site), trainer_of(strategy, 5, callbacks, num_sanity_val_steps=1, **settings)
        trainer.fit(module, training_loader(site), own if site else missing)
        fitted, epochs = metrics_of(trainer), trainer.current_epoch
        tested = trainer.test(module, [own, own] if site else missing, ckpt_path="best", verbose=False)
        results.append((fitted, epochs, tested))
    return results


@pytest.mark.parametrize("on_peer_loss", ["raise", "drop"])
def test_a_site_without_evaluation_data(on_peer_loss, tmp_path):
    for results in run_sites((2, 1, 1), tmp_path, evaluate_without, on_peer_loss):
        assert [epochs for _, epochs, _ in results] == [2, 1, 2, 2]
        for fitted, _, (first, second) in results:
            assert_covers(fitted, (1, 2))
            assert_covers(first, (1, 2), ["step/dataloader_idx_0", "hook"])
            assert_covers(second, (1, 2), ["step/dataloader_idx_1"])


def evaluate_after_fit(site):
    def new_trainer():
        return trainer_of(named("fedavg", data="own", on_peer_loss="drop", start_timeout=600.0), 1)

    module, trainer, data, alone = Numbered(site), new_trainer(), validation_loader(site), []
    trainer.fit(module, training_loader(site))
    if site == 1:  # while the others test
        alone += trainer.validate(module, data)
    together = trainer.test(module, data) + new_trainer().validate(module, data)
    if site == 1:  # while the others begin another fit
        alone += trainer.test(module, data)
    new_trainer().fit(Numbered(site), training_loader(site))
    if site == 1:  # after the others have exited
        alone += trainer.test(module, data)
    return together, alone


@pytest.mark.parametrize("transport", ["direct", "hub"])
def test_evaluation_after_a_fault_tolerant_fit_covers_the_sites_that_call_it(transport, tmp_path):
    if transport == "direct":
        results = run_sites((1, 1, 1), tmp_path, evaluate_after_fit)
    else:
        with running_hub(tmp_path, ["north", "south", "west"]) as hub:
            results = run_hub_sites(hub, tmp_path / "sites", evaluate_after_fit)
    assert [(len(together), len(alone)) for together, alone in results] == [(2, 0), (2, 3), (2, 0)]
    for together, alone in results:
        for metrics in together:
            assert_covers(metrics, range(3))
        for metrics in alone:
            assert_covers(metrics, [1])
