"""Fault-tolerant sites leave, return from their own disks, and start late."""

import atexit
import os
import signal
import time

import pytest
import torch
from elastic_ranks import PING_TIMEOUT
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from site_runs import (
    SAMPLES,
    Net,
    Sites,
    distance,
    error_of,
    metrics_of,
    named,
    run_sites,
    trainer_of,
    training_loader,
    validation_loader,
    weights_of,
)

from lightning_fed import newest_complete_checkpoint

pytestmark = pytest.mark.integration


class Script(Callback):
    """Reports each round, waits at the start of some, and records the shared state."""

    def __init__(self, waits):
        self.store, self.waits = torch.distributed.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"])), waits
        self.rank, self.trained, self.momenta = os.environ["RANK"], set(), {}

    def on_train_start(self, trainer, module):
        self.store.set(f"began/{self.rank}/{trainer.strategy.round}", "")

    def on_train_epoch_start(self, trainer, module):
        self.store.set(f"at/{self.rank}/{trainer.current_epoch}", "")
        while trainer.current_epoch in self.waits and not self.store.check([f"go/{trainer.current_epoch}"]):
            time.sleep(0.02)

    def on_train_batch_end(self, trainer, *_):
        if trainer.strategy.joint_batch.parts:
            self.trained.add(trainer.current_epoch)

    def on_validation_end(self, trainer, module):
        server = getattr(trainer.strategy, "server", None)
        if server is not None and server.has_optimizer:
            self.momenta[trainer.current_epoch] = server.state()["optimizer"]["state"][0]["momentum_buffer"].tolist()


def fit(site, name, epochs, waits=(), options=None):
    options = {"data": "own", "on_peer_loss": "drop", "ping_timeout": PING_TIMEOUT, "timeout": 60.0, **(options or {})}
    options |= {"sample_size": 3, "success_fraction": 0.6, "restart_timeout": 8.0} if name == "modest" else {}
    module, script, mine = Net(norm=True), Script(waits), site if options["data"] == "own" else 2
    saving = [ModelCheckpoint("checkpoints", monitor="val/loss", save_last=True)] if options["data"] == "own" else []
    trainer = trainer_of(named(name, **options), epochs, [script, *saving])
    path = newest_complete_checkpoint("checkpoints")
    trainer.fit(module, training_loader(mine), validation_loader(mine), ckpt_path=path)
    return dict(weights=weights_of(module), metrics=metrics_of(trainer), trained=script.trained, momenta=script.momenta)


def assert_one_model(results):
    models = [result["weights"] for result in results.values()]
    assert all(distance(model, models[0]) == 0 for model in models)


@pytest.mark.parametrize(
    ("name", "sizes", "victims", "data"),
    [
        ("diloco", (1, 1, 2), (2, 3), "own"),
        ("diloco", (1, 1, 1), (0,), "own"),
        ("diloco", (1, 1, 1), (1,), "shared"),
        ("dfedsam", (1, 1, 1), (1,), "own"),
        ("modest", (1, 1, 2), (2, 3), "own"),
    ],
)
def test_a_killed_site_rejoins(name, sizes, victims, data, tmp_path):
    survivor = 1 if 0 in victims else 0
    with Sites(sizes, tmp_path, fit, name, 8, (2, 5), {"data": data}) as sites:
        for victim in victims:
            sites.await_key(f"at/{victim}/2")
        for victim in victims:
            sites.kill(victim)
        sites.store.set("go/2", "")
        sites.await_key(f"at/{survivor}/5")
        for victim in victims:
            sites.restart(victim)
        sites.await_key(f"at/{victims[0]}/5")
        assert data == "shared" or any(sites.store.check([f"began/{victims[0]}/{round}"]) for round in (1, 2))
        sites.store.set("go/5", "")
        results = sites.results()
    assert_one_model(results)
    returned = results[victims[-1]]
    assert not returned["trained"] & {2, 3, 4} and returned["trained"] & {6, 7}
    if data == "own":
        assert all(f"val/loss/site_{site}" in returned["metrics"] for site in range(3))
        assert returned["metrics"]["val/loss"] == results[survivor]["metrics"]["val/loss"]
    if (name, data) == ("diloco", "own"):
        assert returned["momenta"][7] == results[survivor]["momenta"][7]


@pytest.mark.parametrize("name", ["diloco", "dfedsam", "modest"])
def test_sites_that_restart_in_different_rounds_go_on_from_the_newest(name, tmp_path):
    run_sites((1, 1, 1), tmp_path, fit, name, 3)
    (tmp_path / "site0/checkpoints").rename(tmp_path / "lost")
    results = dict(enumerate(run_sites((1, 1, 1), tmp_path, fit, name, 5)))
    assert_one_model(results)
    assert all(result["trained"] <= {3, 4} for result in results.values()) and results[0]["trained"]
    assert name != "diloco" or results[0]["momenta"][4] == results[1]["momenta"][4]


class Mean(Net):
    """A step moves the only weight to the site's number, so that the average shows each site's weight."""

    def __init__(self, site):
        super().__init__(lr=1.0)
        self.site, self.body, self.head = site, None, torch.nn.Parameter(torch.zeros(1))

    def training_step(self, batch, batch_idx):
        return (self.head - self.site).square().sum() / 2


def weigh(site):
    module, script = Mean(site), Script(waits=(1,))
    strategy = named("fedavg", data="own", on_peer_loss="drop", ping_timeout=PING_TIMEOUT, start_timeout=5.0)
    trainer = trainer_of(strategy, 5, [script])
    trainer.fit(module, training_loader(site))
    return float(module.head.detach())


def test_a_late_site_is_weighted_by_its_size(tmp_path):
    with Sites((1, 1, 1), tmp_path, weigh, absent=[2]) as sites:
        sites.await_key("at/0/1")
        sites.join_late(2)
        sites.await_key("at/2/1")
        sites.store.set("go/1", "")
        assert [*sites.results().values()] == pytest.approx([(SAMPLES[1] + 2 * SAMPLES[2]) / sum(SAMPLES)] * 3)


def fit_and_exit(site):
    """Exit handlers run, as in an interpreter of its own."""
    try:
        return fit(site, "diloco", 5, (1,), {"min_sites": 2, "start_timeout": 120.0})
    except SystemExit:
        return None
    finally:
        atexit._run_exitfuncs()


def test_a_site_rejoins_after_sigterm(tmp_path):
    with Sites((1, 1), tmp_path, fit_and_exit) as sites:
        sites.await_key("at/1/1")
        os.kill(sites.pid(1), signal.SIGTERM)
        sites.store.set("go/1", "")
        sites.await_ends(1)
        sites.restart(1)
        results = sites.results()
    assert_one_model(results)
    assert 4 in results[1]["trained"] and 0 not in results[1]["trained"]


def need_all(site):
    return error_of(fit, site, "fedavg", 4, (1,), {"min_sites": 3, "start_timeout": 6.0})


def test_too_few_sites_end_the_run(tmp_path):
    with Sites((1, 1, 1), tmp_path, need_all) as sites:
        sites.await_key("at/2/1")
        sites.kill(2)
        sites.store.set("go/1", "")
        errors = sites.results().values()
    assert len(errors) == 2 and all("site 2 has failed and not returned" in error for error in errors)
