"""An outage changes neither the best checkpoint nor when training stops, and every site gets the final model."""

import os
import time
import warnings
from pathlib import Path

import pytest
import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from site_runs import Net, Sites, distance, named, run_sites, trainer_of, training_loader, validation_loader, weights_of

pytestmark = pytest.mark.integration


class Scripted(Net):
    """Logs the given loss in each epoch, and waits for the test at the start of some."""

    def __init__(self, site, losses, waits):
        super().__init__()
        self.site, self.losses, self.waits = site, losses, waits

    def on_train_epoch_start(self):
        store = torch.distributed.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]))
        store.set(f"at/{self.site}/{self.current_epoch}", "")
        while self.current_epoch in self.waits and not store.check([f"go/{self.current_epoch}"]):
            time.sleep(0.02)

    def validation_step(self, batch, batch_idx):
        loss = self.losses[self.current_epoch] + 3.0 * self.site
        self.log_dict({"loss": loss, "score": -loss})


def fit(site, name, losses, waits=(), start_timeout=120.0):
    best = [ModelCheckpoint("min", monitor="loss"), ModelCheckpoint("max", "best", monitor="score", mode="max")]
    others = [
        ModelCheckpoint("last", save_last=True),
        ModelCheckpoint("one", monitor="loss/site_2"),
        EarlyStopping("loss", patience=2),
        EarlyStopping("score", mode="max", patience=2),
    ]
    options = {"sample_size": 3, "success_fraction": 0.6, "restart_timeout": 8.0} if name == "modest" else {}
    strategy = named(name, data="own", on_peer_loss="drop", ping_timeout=3.0, start_timeout=start_timeout, **options)
    module, trainer = Scripted(site, losses, waits), trainer_of(strategy, len(losses), [*best, *others])
    trainer.fit(module, training_loader(site), validation_loader(0), ckpt_path="last")
    return {
        "epochs": trainer.current_epoch,
        "best": [torch.load(each.best_model_path)["epoch"] for each in best],
        "kept": [sorted(torch.load(path)["epoch"] for path in Path(each.dirpath).glob("*.ckpt")) for each in best],
        "loss": float(trainer.callback_metrics.get("loss", "nan")),
        "weights": weights_of(module),
    }


def kill_at(sites, victim, epoch):
    for site in range(3):
        sites.await_key(f"at/{site}/{epoch}")
    sites.kill(victim)
    sites.store.set(f"go/{epoch}", "")


def assert_results(results, epochs, kept, loss):
    for result in results:
        assert (result["epochs"], result["best"], result["kept"]) == (epochs, [kept[-1]] * 2, [kept] * 2)
        assert result["loss"] == pytest.approx(loss)


@pytest.mark.parametrize(
    ("victim", "losses", "epochs", "best"),
    [(2, [9, 8, 1, 1, 7, 6, 5], 7, 6), (2, [9, 5, 1, 1, 7, 7, 7], 6, 1), (0, [9, 8, 20, 20, 7, 6, 5], 7, 6)],
    ids=["better without the hardest site", "best before the outage", "worse without the leader"],
)
def test_scores_from_an_outage_do_not_count_afterwards(victim, losses, epochs, best, tmp_path):
    with Sites((1, 1, 1), tmp_path, fit, "fedavg", losses, (2, 4)) as sites:
        kill_at(sites, victim, 2)
        sites.await_key("at/1/4")
        sites.restart(victim)
        sites.await_key(f"at/{victim}/4")
        sites.store.set("go/4", "")
        assert_results(sites.results().values(), epochs, [best], losses[epochs - 1] + 3)


def test_a_leader_that_never_returns_counts_with_its_latest_value(tmp_path):
    with Sites((1, 1, 1), tmp_path, fit, "dfedsam", [9, 8, 7, 6, 7, 7, 7, 7], (2,)) as sites:
        kill_at(sites, 0, 2)
        assert_results(sites.results().values(), 6, [1, 3], (8 + 10 + 13) / 3)


def test_a_site_that_never_starts(tmp_path):
    results = run_sites((1, 1, 1), tmp_path, fit, "fedavg", [9, 8, 9, 9, 9], (), 10.0, absent=[2])
    assert_results(results, 4, [1], (9 + 12) / 2)


def test_checkpoints_keep_the_latest_value_of_an_absent_site(tmp_path):
    run_sites((1, 1, 1), tmp_path, fit, "fedavg", [8])
    results = run_sites((1, 1, 1), tmp_path, fit, "fedavg", [8, 9, 9], (), 10.0, absent=[2])
    assert_results(results, 3, [0], (9 + 12 + 14) / 3)


def test_the_others_wait_for_a_site_that_fails_in_the_last_round(tmp_path):
    with Sites((1, 1, 1), tmp_path, fit, "fedavg", [9, 8], (1,)) as sites:
        kill_at(sites, 0, 1)
        deadline = time.monotonic() + 120
        while not [*tmp_path.glob("site1/last/epoch=1*.ckpt")]:
            assert time.monotonic() < deadline
            time.sleep(0.05)
        sites.restart(0)
        results = sites.results()
    assert all(distance(results[site]["weights"], results[1]["weights"]) == 0 for site in range(3))


@pytest.mark.parametrize(("name", "behind"), [("diloco", 2), ("dfedsam", 0), ("modest", 1)])
def test_finished_sites_serve_the_final_model_after_a_restart(name, behind, tmp_path):
    final = run_sites((1, 1, 1), tmp_path, fit, name, [9, 8])[0]["weights"]
    (tmp_path / f"site{behind}").rename(tmp_path / "lost")
    for result in run_sites((1, 1, 1), tmp_path, fit, name, [9, 8]):
        assert distance(result["weights"], final) < 1e-6
    saved = Net.load_from_checkpoint(tmp_path / f"site{behind}/last/last.ckpt")
    assert distance(weights_of(saved), final) < 1e-6


def fit_and_stay(site):
    store = torch.distributed.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]))
    with warnings.catch_warnings(record=True) as heard:
        warnings.simplefilter("always")
        fit(site, "fedavg", [9, 8, 7], (1,))
    store.set(f"done/{site}", "")
    store.wait(["done/2"])
    return [str(warning.message) for warning in heard]


def test_a_site_that_returns_after_the_fit_does_not_train_alone(tmp_path):
    with Sites((1, 1, 1), tmp_path, fit_and_stay) as sites:
        kill_at(sites, 2, 1)
        sites.await_key("done/0")
        sites.await_key("done/1")
        sites.restart(2)
        assert any("start all sites again" in warning for warning in sites.results()[2])
    assert torch.load(tmp_path / "site2/last/last.ckpt")["epoch"] == 0
