"""Sites start in any order, stop together on SIGTERM, and do not wait for a revoked site."""

import os
import random
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
import torch
from elastic_ranks import wait_until
from hub_runs import HubSites, run_hub_sites
from hubs import Hub, require_server, running_hub
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from site_runs import Net, named, samples_of, trainer_of, training_loader, validation_loader, weights_of
from torch.utils.data import DataLoader

from lightning_fed.cli import status
from lightning_fed.hub import server
from lightning_fed.hub.link import Link
from lightning_fed.hub.status import roster_difference

pytestmark = pytest.mark.integration
EPOCHS = 3


def train(site, hook=None, round=0):
    """With one validation minibatch at site 0, and three at site 1."""

    def stop(trainer, *_):
        if site == 1 and trainer.strategy.round == round and not (mark := Path("signalled")).exists():
            mark.touch()
            os.kill(os.getpid(), signal.SIGTERM)

    callbacks = [LambdaCallback(**{hook: lambda *args, **_: stop(*args)} if hook else {})]
    callbacks.append(ModelCheckpoint("checkpoints", save_last=True))
    strategy = named("fedavg", data="own", rounds_per_epoch=2, optimizer_state="keep", timeout=200)
    module, trainer = Net(norm=True, dropout=0.2, momentum=0.5), trainer_of(strategy, EPOCHS, callbacks)
    validation = validation_loader(site) if site else DataLoader(samples_of(0, split=1), 99)
    trainer.validate(module, validation, verbose=False)
    trainer.fit(module, training_loader(site), validation, ckpt_path="last")
    return weights_of(module)


def states(hub, capsys):
    capsys.readouterr()
    assert status.main(["--roster", str(hub.roster_path), "--identity", str(hub.identity("hub"))]) == 0
    return [line.split()[-2] for line in capsys.readouterr().out.splitlines()[1:]]


# The hook and the round in which the signal arrives, and the rounds that are saved.
MOMENTS = {
    "an earlier validation": ("on_validation_batch_end", 0, 1),
    "setup": ("on_fit_start", 0, 1),
    "an epoch's last round": ("on_train_batch_start", 1, 2),
    "the validation of an epoch": ("on_validation_batch_end", 2, 3),
}


def test_sigterm_at_one_site_stops_all_in_the_same_round_and_they_resume_exactly(tmp_path, capsys):
    with running_hub(tmp_path, ["north", "south"]) as hub:
        expected = run_hub_sites(hub, tmp_path / "calm", train)
        for name, (hook, round, rounds) in MOMENTS.items():
            assert run_hub_sites(hub, tmp_path / name, train, hook, round, restarts=1) == [], name
            for site in hub.sites:
                saved = torch.load(tmp_path / name / site / "checkpoints/last.ckpt")["lightning_fed"]
                assert (saved["round"], saved["joint_index"]) == (rounds, 0), name
            assert states(hub, capsys) == ["stopped"] * 2, name
            assert run_hub_sites(hub, tmp_path / name, train) == expected, name
        assert states(hub, capsys) == ["finished"] * 2


def train_until_revoked(site, on_peer_loss):
    def pause(trainer, _):
        Path(f"at{trainer.current_epoch}").touch()
        wait_until(lambda: trainer.current_epoch != 1 or Path("../revoked").exists())

    strategy = named("fedavg", data="own", on_peer_loss=on_peer_loss, timeout=3600, start_timeout=3600, ping_timeout=5)
    trainer_of(strategy, EPOCHS, [LambdaCallback(on_train_epoch_start=pause)]).fit(Net(), training_loader(site))


@pytest.mark.parametrize(("on_peer_loss", "codes"), [("raise", [1, 1, 1]), ("drop", [0, 0, 1])])
def test_no_site_waits_for_a_revoked_one(on_peer_loss, codes, tmp_path):
    with running_hub(tmp_path) as hub:
        roster = hub.roster_via(hub.port)
        with HubSites(hub, tmp_path, train_until_revoked, on_peer_loss, restarts=1, roster=roster) as sites:
            wait_until(lambda: len([*tmp_path.glob("*/at1")]) == 3)
            hub.kill()
            hub.write_roster("roster.yaml", {"north": 1, "south": 1})
            hub.start()
            (tmp_path / "revoked").touch()
            assert sites.exit_codes() == codes, sites.output("north")
    assert on_peer_loss == "drop" or "west was removed from the hub's roster" in sites.output("north")


def test_waiting_sites_reach_a_new_hub_only_when_it_is_complete(tmp_path, monkeypatch):
    require_server()
    hub, answers, create = Hub(tmp_path, ["north", "south"]), [], server.create_streams
    member = hub.membership("north")
    link = Link(member.roster, member.identity, timeout=120)
    asking = threading.Thread(target=lambda: answers.append(roster_difference(link)))

    def create_slowly(own_link):
        asking.join(4)  # longer than the time that a site gives a hub to read a new roster
        answers.append(link.is_connected)
        create(own_link)

    monkeypatch.setattr(server, "create_streams", create_slowly)
    try:
        asking.start()
        hub.start()
        asking.join()
    finally:
        link.close()
        hub.close()
    assert answers == [False, None]


def train_slowly(site, on_peer_loss):
    """With pauses in all phases, so that a signal at a random time can arrive in any of them."""
    hooks = "on_fit_start", "on_train_batch_end", "on_validation_batch_end", "on_train_epoch_end", "on_save_checkpoint"
    pauses = LambdaCallback(
        **dict.fromkeys(hooks, lambda *_: time.sleep(0.03)), setup=lambda *_, **__: Path("began").touch()
    )
    strategy = named("diloco", data="own", on_peer_loss=on_peer_loss, rounds_per_epoch=2, timeout=200, ping_timeout=5)
    module = Net(norm=True, dropout=0.2, momentum=0.5)
    trainer = trainer_of(strategy, 6, [pauses, ModelCheckpoint("checkpoints", save_last=True)])
    trainer.fit(module, training_loader(site), validation_loader(site), ckpt_path="last")
    Path("ended").touch()
    return weights_of(module) | {"body.1.num_batches_tracked": None}


@pytest.mark.slow
@pytest.mark.parametrize("on_peer_loss", ["raise", "drop"])
def test_ten_signals_at_random_sites_and_times(on_peer_loss, tmp_path):
    choice = random.Random(on_peer_loss)
    with running_hub(tmp_path) as hub:
        expected = run_hub_sites(hub, tmp_path / "calm", train_slowly, on_peer_loss)
        seconds = (tmp_path / "calm/north/ended").stat().st_mtime - (tmp_path / "calm/north/began").stat().st_mtime
        for number in range(10):
            folder, victim = tmp_path / str(number), choice.choice([*hub.sites])
            with HubSites(hub, folder, train_slowly, on_peer_loss) as sites:
                wait_until((folder / victim / "began").exists)
                time.sleep(choice.uniform(0, 0.9 * seconds))
                sites.launchers[victim].terminate()
                if on_peer_loss == "drop":  # the others would wait for its return at the end
                    sites.launchers[victim].join()
                    sites.start(victim)
                codes = dict(zip(sites.launchers, sites.exit_codes()))
            assert all(code == 0 for name, code in codes.items() if name != victim or on_peer_loss == "raise"), number
            resumed = run_hub_sites(hub, folder, train_slowly, on_peer_loss)
            assert resumed == (expected if on_peer_loss == "raise" else [resumed[0]] * 3), number


@pytest.mark.slow
def test_fifty_first_starts_in_random_order(tmp_path):
    require_server()
    choice = random.Random(0)
    for number in range(50):
        with closing(Hub(tmp_path / str(number), ["north", "south", "west"])) as hub, ThreadPoolExecutor() as pool:
            sites = []
            for name in choice.sample(["hub", *hub.sites], 4):
                hub.start() if name == "hub" else sites.append(pool.submit(hub.connect, name))
                time.sleep(choice.choice([0, 0, 0.05, 0.3]) + 3.5 * (number % 10 == 0 and len(sites) == 1))
            first, *others = (site.result() for site in sites)
            assert len(first.ping([site.site for site in others], 60)) == 2
            assert "panic" not in hub.log()


def test_a_launcher_with_a_roster_imports_no_torch(tmp_path):
    with closing(Hub(tmp_path, ["north", "south"])) as hub:
        program = (
            "import sys\nfrom lightning_fed_command import main\ntry: main()\nfinally: print('torch' in sys.modules)"
        )
        arguments = [
            "launch",
            "--roster",
            hub.roster_path,
            "--identity",
            hub.identity("south"),
            "--",
            "printenv",
            "GROUP_RANK",
        ]
        printed = subprocess.run(
            [sys.executable, "-c", program, *arguments], capture_output=True, text=True, check=True
        )
    assert printed.stdout.split() == ["1", "False"]
