"""Fault-tolerant sites behind a real hub equal their simulation, and survive the loss of sites and of the hub."""

import random
import re
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from elastic_ranks import wait_until
from hub_runs import HubSites, run_hub_sites
from hubs import Proxy, running_hub
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from site_runs import (
    Net,
    distance,
    metrics_of,
    named,
    run_sites,
    trainer_of,
    training_loader,
    validation_loader,
    weights_of,
)

from lightning_fed import SampleLevelPrivacy, newest_complete_checkpoint
from lightning_fed.data import ClientLoaders
from lightning_fed.features.fault_tolerance.network.exchange import ElasticExchange
from lightning_fed.features.sites import waiting

pytestmark = pytest.mark.integration

NAMES = ("north", "south", "west")
STRATEGIES = ("fedavg", "diloco", "gossip", "dfedsam", "modest")
PING_TIMEOUT = 4.0
EMPTY = 100  # bytes of the empty list of programs, with its key


class Gates(Callback):
    """Marks each round with a file, and waits at its start while the test holds it."""

    def __init__(self, seconds):
        self.seconds, self.trained = seconds, set()

    def on_train_epoch_start(self, trainer, module):
        Path(f"at{trainer.current_epoch}").touch()
        wait_until(lambda: not Path(f"hold{trainer.current_epoch}").exists())

    def on_train_batch_end(self, trainer, *_):
        if trainer.strategy.joint_batch.parts and trainer.current_epoch not in self.trained:
            self.trained.add(trainer.current_epoch)
            time.sleep(self.seconds)


def hold(folder, round, names=NAMES):
    for name in names:
        (folder / name).mkdir(exist_ok=True)
        (folder / name / f"hold{round}").touch()


def release(folder, round, names=NAMES):
    for name in names:
        (folder / name / f"hold{round}").unlink()


def await_round(sites, round, names=NAMES):
    for name in names:
        mark, launcher = sites.folder / name / f"at{round}", sites.launchers[name]
        wait_until(lambda: mark.exists() or not launcher.is_alive())  # noqa: B023
        assert mark.exists(), sites.output(name)


def fit(site, name, epochs, options=None, seconds=0.0):
    waiting.FIRST_REPORT_SECONDS = 1.0
    options = {"ping_timeout": PING_TIMEOUT, "start_timeout": 120.0, **(options or {})}
    module, gates = Net(), Gates(seconds)
    strategy = named(name, data="own", on_peer_loss="drop", **options)
    trainer = trainer_of(strategy, epochs, [gates, ModelCheckpoint(name, save_last=True)])
    trainer.fit(module, training_loader(site), validation_loader(site), ckpt_path=newest_complete_checkpoint(name))
    metrics = metrics_of(trainer)
    (tested,) = trainer.test(module, validation_loader(site), verbose=False)
    return dict(weights=weights_of(module), metrics=metrics | tested, trained=gates.trained)


def fit_each(site):
    return [fit(site, name, 2, {"ping_timeout": 30.0}) for name in STRATEGIES]


def assert_simulated(results, name, epochs, ranks=(1, 1, 1)):
    module, trainer = Net(), trainer_of(named(name, num_clients=3), epochs)
    training = ClientLoaders(lambda site: training_loader(site, batch_size=4 * ranks[site]))
    trainer.fit(module, training, ClientLoaders(validation_loader))
    assert len(results) == sum(ranks)
    for result in results:
        assert distance(result["weights"], weights_of(module)) < 1e-6, name
        for metric in ("val/loss", "test/loss"):
            assert result["metrics"][metric] == pytest.approx(metrics_of(trainer)["val/loss"], abs=1e-6), name


def assert_one_model(results, ranks=3):
    assert [distance(result["weights"], results[0]["weights"]) for result in results] == [0] * ranks


def test_sites_equal_their_simulation_and_leave_nothing_at_the_hub(tmp_path):
    with running_hub(tmp_path, dict(zip(NAMES, (1, 2, 1)))) as hub:
        ranks = run_hub_sites(hub, tmp_path, fit_each)
        assert hub.stored_bytes() < EMPTY
    for name, results in zip(STRATEGIES, zip(*ranks), strict=True):
        assert_simulated(results, name, 2, (1, 2, 1))


@pytest.mark.parametrize("name", ["diloco", *(pytest.param(name, marks=pytest.mark.slow) for name in STRATEGIES[3:])])
def test_a_killed_leader_of_two_ranks_rejoins(name, tmp_path):
    options = {"sample_size": 3, "success_fraction": 0.6, "restart_timeout": 8.0} if name == "modest" else {}
    hold(tmp_path, 2)
    hold(tmp_path, 4)
    with (
        running_hub(tmp_path, dict(zip(NAMES, (2, 1, 1)))) as hub,
        HubSites(hub, tmp_path, fit, name, 7, options) as sites,
    ):
        await_round(sites, 2)
        sites.kill("north")
        release(tmp_path, 2)
        await_round(sites, 4, NAMES[1:])
        sites.start("north")
        await_round(sites, 4)
        release(tmp_path, 4)
        results = sites.results()
        assert hub.stored_bytes() < EMPTY
    assert_one_model(results, 4)
    assert not results[0]["trained"] & {0, 2, 3} and results[0]["trained"] & {5, 6}
    assert len({result["metrics"]["val/loss"] for result in results}) == 1


@pytest.mark.parametrize(
    ("name", "outage"),
    [
        ("fedavg", "kill"),
        *(pytest.param(name, "cut", marks=pytest.mark.slow) for name in ("diloco", "gossip", "modest")),
    ],
)
def test_an_outage_of_the_hub_drops_nobody(name, outage, tmp_path):
    hold(tmp_path, 1, ["west"])
    with (
        running_hub(tmp_path) as hub,
        Proxy(hub.port) as proxy,
        HubSites(hub, tmp_path, fit, name, 3, roster=hub.roster_via(proxy.port)) as sites,
    ):
        await_round(sites, 1)
        before = {site: len(sites.output(site)) for site in NAMES[:2]}
        for site, awaited in (("north", "west"), ("south", "")):
            wait_until(lambda: re.search(f"waiting for .*{awaited}", sites.output(site)[before[site] :]))  # noqa: B023
        if outage == "kill":
            hub.kill()
            release(tmp_path, 1, ["west"])
            time.sleep(2.5 * PING_TIMEOUT)
            hub.start()
        else:
            proxy.cut(silently=True)
            release(tmp_path, 1, ["west"])
            time.sleep(20)
            proxy.restore()
        results = sites.results()
        assert all("has reconnected" in sites.output(site) for site in NAMES)
    assert_simulated(results, name, 3)


@pytest.mark.parametrize("name", ["diloco", pytest.param("gossip", marks=pytest.mark.slow)])
def test_a_leader_that_alone_is_disconnected_catches_up(name, tmp_path):
    hold(tmp_path, 1)
    hold(tmp_path, 3)
    with (
        running_hub(tmp_path) as hub,
        Proxy(hub.port) as proxy,
        HubSites(hub, tmp_path, fit, name, 6, absent=["north"]) as others,
        HubSites(hub, tmp_path, fit, name, 6, absent=NAMES[1:], roster=hub.roster_via(proxy.port)) as leader,
    ):
        await_round(others, 1, NAMES[1:])
        await_round(leader, 1, ["north"])
        proxy.cut()
        release(tmp_path, 1)
        await_round(others, 3, NAMES[1:])
        proxy.restore()
        await_round(leader, 3, ["north"])
        release(tmp_path, 3)
        leader.exit_codes()
        results = others.results()
    assert_one_model(results)
    assert 2 not in results[0]["trained"] and 5 in results[0]["trained"]


def fit_without_sums(site):
    """Each sum is lost unnoticed, like one that was sent to a process that has been restarted since."""
    ElasticExchange._keep_site_sum = lambda self, message: None
    return fit(site, "gossip", 1)


def test_sites_do_not_wait_for_a_sum_that_was_lost(tmp_path):
    assert_one_model(run_sites((1, 1), tmp_path, fit_without_sums), 2)


def fit_until_awaited(site):
    """The last site is held until the first has reported that it waits."""
    lines = []

    def say(site, text):
        lines.append(text)
        if text.startswith("waiting for site 1") and Path("at1").exists():
            Path("../site1/hold1").unlink(missing_ok=True)

    waiting.say = say
    fit(site, "gossip", 2)
    return lines


def test_sites_without_a_hub_report_whom_they_await(tmp_path):
    hold(tmp_path, 1, ["site1"])
    lines, _ = run_sites((1, 1), tmp_path, fit_until_awaited)
    assert any(line.startswith("waiting for site 1") for line in lines)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["diloco", "gossip", "modest"])
def test_a_run_survives_twenty_random_kills(name, tmp_path):
    options = {"sample_size": 3, "success_fraction": 0.6, "restart_timeout": 8.0} if name == "modest" else {}
    generator, kills = random.Random(name), 0
    hold(tmp_path, 32)
    with running_hub(tmp_path) as hub, HubSites(hub, tmp_path, fit, name, 36, options, 0.7, restarts=40) as sites:
        await_round(sites, 1)
        while kills < 20:
            time.sleep(generator.uniform(0, 6))
            if (victim := generator.choice(["hub", *NAMES])) == "hub":
                hub.kill()
                time.sleep(generator.uniform(0, 3))
                hub.start()
                kills += 1
            else:
                assert sites.launchers[victim].is_alive(), sites.output(victim)
                with suppress(IndexError, psutil.NoSuchProcess):
                    sites.ranks(victim)[0].kill()
                    kills += 1
        release(tmp_path, 32)
        assert_one_model(sites.results())


def fit_privately(site, epochs):
    privacy = SampleLevelPrivacy(clip=1.0, noise_multiplier=2.0, delta=1e-3)
    options = {"ping_timeout": PING_TIMEOUT, "start_timeout": 120.0, "sample_privacy": privacy}
    module, gates, strategy = Net(), Gates(0.0), named("fedavg", data="own", on_peer_loss="drop", **options)
    trainer = trainer_of(strategy, epochs, [gates, ModelCheckpoint("saved", save_last=True)])
    trainer.fit(module, training_loader(site), ckpt_path="last")
    return dict(weights=weights_of(module), epsilons=strategy.client_epsilons().tolist(), trained=gates.trained)


def with_an_outage(tmp_path, *call):
    """West trains rounds 0 and 1, is killed, and returns while the others wait at round 4."""
    hold(tmp_path, 2)
    hold(tmp_path, 4)
    with running_hub(tmp_path) as hub, HubSites(hub, tmp_path, *call) as sites:
        await_round(sites, 2)
        sites.kill("west")
        release(tmp_path, 2)
        await_round(sites, 4, NAMES[:2])
        sites.start("west")
        await_round(sites, 4)
        release(tmp_path, 4)
        return sites.results(), sites.output("west")


def test_a_private_site_that_returns_accounts_for_all_its_rounds(tmp_path):
    accountant = pytest.importorskip("opacus.accountants").RDPAccountant()
    results, _ = with_an_outage(tmp_path, fit_privately, 6)
    assert_one_model(results)
    for site, (rounds, steps) in enumerate([(6, 3), (6, 5), (2 + len(results[2]["trained"] - {0, 1}), 9)]):
        accountant.history = [(2.0, 1 / steps, rounds * steps)]
        assert results[site]["epsilons"][site] == pytest.approx(accountant.get_epsilon(1e-3), rel=1e-2)


def test_a_personalized_site_returns_with_its_own_head(tmp_path):
    results, output = with_an_outage(tmp_path, fit, "fedper", 6)
    bodies, heads = ({str(each["weights"][name]) for each in results} for name in ("body.0.weight", "head.weight"))
    assert (len(bodies), len(heads)) == (1, 3) and "personal model is untrained" not in output
    assert not results[2]["trained"] & {0, 2, 3} and 5 in results[2]["trained"]
