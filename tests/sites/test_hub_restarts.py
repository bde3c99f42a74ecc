"""A run through the hub finishes unattended after kills, with the result of an undisturbed run."""

import os
import random
import signal
import time
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from elastic_ranks import wait_until
from hub_runs import HubSites, run_hub_sites
from hubs import Proxy, running_hub
from lightning.pytorch.callbacks import EarlyStopping, LambdaCallback, ModelCheckpoint
from site_runs import Net, named, trainer_of, training_loader, validation_loader, weights_of

from lightning_fed.hub.connection import Connection

pytestmark = pytest.mark.integration
SITES = {"north": 1, "south": 2, "west": 1}


def train(site, epochs, at_epoch=lambda epoch: None, callbacks=()):
    module = Net(norm=True, dropout=0.2, momentum=0.5)
    hook = LambdaCallback(on_train_epoch_start=lambda trainer, _: at_epoch(trainer.current_epoch))
    callbacks = [hook, *callbacks, ModelCheckpoint("checkpoints", save_last=True)]
    trainer = trainer_of(named("diloco", data="own", timeout=200), epochs, callbacks)
    trainer.fit(module, training_loader(site), validation_loader(site), ckpt_path="last")
    return weights_of(module)


def signal_once(rank, moment, number=signal.SIGKILL, after=lambda: True):
    if os.environ["RANK"] == str(rank) and not (mark := Path(f"../{moment}.signalled")).exists():
        wait_until(after)
        mark.touch()
        os.kill(os.getpid(), number)


def train_with_kills(site):
    def send_and_die(self, *arguments, send=Connection.send):
        delivered = send(self, *arguments)
        signal_once(3, "rendezvous", after=delivered.done)
        return delivered

    def at_epoch(epoch):
        if epoch == 1:
            Path("../paused").touch()
            wait_until(Path("../hub is down").exists)
        if epoch == 2:
            signal_once(2, "training")

    Connection.send = send_and_die
    weights = train(site, 3, at_epoch)
    signal_once(0, "end", after=lambda: "waiting for north to finish" in Path("../west/output").read_text())
    return weights


def test_kills_at_the_start_in_training_and_at_the_end(tmp_path):
    with running_hub(tmp_path, SITES) as hub:
        expected = run_hub_sites(hub, tmp_path / "calm", train, 3)
        with HubSites(hub, folder := tmp_path / "killed", train_with_kills, restarts=5) as sites:
            wait_until((folder / "paused").exists)
            hub.kill()
            (folder / "hub is down").touch()
            hub.start()
            assert sites.results() == expected
    assert len([*folder.glob("*.signalled")]) == 3
    assert "north has restarted" in sites.output("west") and sites.output("west").count("west: round 0") == 1


def stop_early_and_continue(site):
    def fit():
        return train(site, 9, callbacks=[EarlyStopping("val/loss", min_delta=9, patience=1)])

    with Path("stopped").open("a") as file:
        print(stopped := fit(), file=file)
    signal_once(1, "end", after=lambda: Path("../north/stopped").read_text())
    return fit() != stopped


def test_a_restart_does_not_continue_a_fit_that_has_stopped_early(tmp_path):
    with running_hub(tmp_path, ["north", "south"]) as hub:
        assert run_hub_sites(hub, tmp_path, stop_early_and_continue, restarts=1) == [True, True]
    before, after = (tmp_path / "north/stopped").read_text().splitlines()
    assert before == after


def train_until_sigterm(site):
    def at_epoch(epoch):
        if epoch == 0:
            signal_once(1, "stop", signal.SIGTERM)

    return train(site, 2, at_epoch)


def test_sigterm_at_one_site_saves_all(tmp_path):
    with running_hub(tmp_path, ["north", "south"]) as hub:
        assert run_hub_sites(hub, tmp_path, train_until_sigterm) == []
    assert all((tmp_path / name / "checkpoints/last.ckpt").exists() for name in hub.sites)


def train_with_a_kill_per_epoch(site, epochs):
    """In epoch n, a site is killed just before its message number n."""
    countdown = SimpleNamespace(epoch=None, messages=-1)

    def at_epoch(epoch):
        countdown.epoch = countdown.messages = epoch

    def send_or_die(self, *arguments, send=Connection.send):
        if countdown.messages == 0:
            signal_once(countdown.epoch % 2, countdown.epoch, after=lambda: self.flush(1))
        countdown.messages -= 1
        return send(self, *arguments)

    Connection.send = send_or_die
    return train(site, epochs, at_epoch)


@pytest.mark.slow
def test_a_kill_at_each_message_of_an_epoch(tmp_path):
    with running_hub(tmp_path, ["north", "south"]) as hub:
        expected = run_hub_sites(hub, tmp_path / "calm", train, 32)
        assert run_hub_sites(hub, tmp_path, train_with_a_kill_per_epoch, 32, restarts=40) == expected
    assert 10 < len([*tmp_path.glob("*.signalled")]) < 32  # the last epochs have fewer messages than their number


def train_behind_gate(site, epochs):
    def at_epoch(epoch):
        Path(f"../reached {epoch}").touch()
        wait_until(lambda: epoch < epochs - 1 or Path("../may finish").exists())

    return train(site, epochs, at_epoch)


@pytest.mark.slow
def test_twenty_kills_and_a_cut(tmp_path):
    choice, epochs, folder = random.Random(0), 60, tmp_path / "killed"
    with running_hub(tmp_path, SITES) as hub, Proxy(hub.port) as proxy:
        start = time.monotonic()
        expected = run_hub_sites(hub, tmp_path / "calm", train, epochs)
        epoch_seconds = (time.monotonic() - start) / epochs
        with HubSites(hub, folder, train_behind_gate, epochs, restarts=50, roster=hub.roster_via(proxy.port)) as sites:
            for number, victim in enumerate(choice.sample([*SITES, "hub"] * 5, 20)):
                if number % 3:  # the other kills come during start-up or recovery
                    reached = max(len([*folder.glob("reached *")]), 2 * number)
                    wait_until((folder / f"reached {min(reached, epochs - 1)}").exists)
                time.sleep(choice.uniform(0, epoch_seconds * (1 if number % 3 else 6)))
                if number == 10:
                    proxy.cut()
                    time.sleep(20)
                    proxy.restore()
                if victim == "hub":
                    hub.kill()
                    hub.start()
                elif number % 2:
                    sites.kill(victim)
                    sites.start(victim)
                else:
                    wait_until(lambda victim=victim: kill_one(sites.ranks(victim), choice))
            (folder / "may finish").touch()
            assert sites.results() == expected


def kill_one(processes, choice):
    with suppress(IndexError, psutil.NoSuchProcess):
        choice.choice(processes).kill()
        return True
    return False
