"""Personalized strategies at fault-tolerant sites: a site that is down is like a client that is not sampled."""

import struct
import time
import warnings
from copy import deepcopy

import numpy as np
import pytest
import torch
from elastic_ranks import Gates
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from site_runs import (
    SAMPLES,
    Net,
    Sites,
    distance,
    error_of,
    named,
    run_sites,
    samples_of,
    trainer_of,
    validation_loader,
    weights_of,
)
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

from lightning_fed.data import ClientLoaders
from lightning_fed.features.fault_tolerance.network.snapshots import Snapshots
from lightning_fed.federation.plan.participation import Participation

pytestmark = pytest.mark.integration

NAMES = (
    *("fedper", "fedrep", "ditto", "pfedme", "fedavg-ft", "local", "hyperfl", "pfedgate", "fedins", "fedsa-lora"),
    *("fedetf", "fedloge", "fedproto", "fedsa"),
)
ROUNDS = 4


def loader_of(site, ranks=1):
    return DataLoader(samples_of(site), batch_size=SAMPLES[site] // (2 * ranks))


def personal_of(strategy, client):
    return torch.cat([*strategy.personal_model(client)]).tolist()


def fit(site, name, epochs, *callbacks, ranks=1, norm=False, **options):
    strategy = named(name, data="own", **{"on_peer_loss": "drop", **options})
    module, trainer = Net(norm=norm), trainer_of(strategy, epochs, callbacks)
    path = "last" if trainer.checkpoint_callback else None
    trainer.fit(module, loader_of(site, ranks), validation_loader(site), ckpt_path=path)
    result = {"personal": personal_of(strategy, site), "bytes": strategy.exchange.sent_bytes.tolist()}
    result["weights"] = weights_of(module)
    (result["test"],) = trainer.test(module, validation_loader(site), verbose=False)
    return result


def in_both_modes(site, names, norm):
    return {name: [fit(site, name, 2, norm=norm, on_peer_loss=mode) for mode in ("raise", "drop")] for name in names}


@pytest.mark.parametrize(
    ("sizes", "norm"), [((1, 1), True), pytest.param((1, 2), False, marks=pytest.mark.slow)], ids=["sites", "ranks"]
)
def test_fault_tolerance_changes_no_result(sizes, norm, tmp_path):
    with Sites(sizes, tmp_path, in_both_modes, NAMES, norm) as sites:
        results = sites.results(timeout=600)
    for name in NAMES:
        for strict, tolerant in (result[name] for result in results.values()):
            assert distance(strict.pop("weights"), tolerant["weights"]) < 1e-6, name
            for key, expected in strict.items():
                assert tolerant[key] == pytest.approx(expected, rel=1e-6, abs=1e-6), (name, key)


def start_slowly(site):
    look = Snapshots.newest_state

    def look_late(snapshots, after):
        time.sleep(2 * site)
        return look(snapshots, after)

    Snapshots.newest_state = look_late
    return in_both_modes(site, ["local"], False)["local"]


def test_a_slow_site_skips_no_round_of_local_training(tmp_path):
    for strict, tolerant in run_sites((1, 1), tmp_path, start_slowly):
        assert tolerant["personal"] == strict["personal"]


class Pause(Callback):
    def __init__(self, *rounds):
        self.gates = Gates(*rounds)

    def on_train_epoch_start(self, trainer, module):
        self.gates.reach(trainer.current_epoch)

    def on_validation_end(self, trainer, module):
        if trainer.strategy.round == ROUNDS:
            self.gates.reach(ROUNDS)


def fit_with_pauses(site, name, missed, sizes):
    saving = ModelCheckpoint("checkpoints", save_last=True, save_on_train_epoch_end=True)
    return fit(site, name, ROUNDS, Pause(missed.start, missed.stop), saving, ranks=sizes[site], start_timeout=300.0)


def with_outage(folder, missed, sizes, function, *args):
    """Site 0, the leader, is killed before the missed rounds and restarted after them."""
    with Sites(sizes, folder, function, *args) as sites:
        sites.await_round(missed.start)
        for rank in range(sizes[0]):
            sites.kill(rank)
        sites.open(missed.start)
        sites.await_round(missed.stop)
        for rank in range(sizes[0]):
            sites.restart(rank)
        sites.await_round(missed.stop)
        sites.open(missed.stop)
        return [result for _, result in sorted(sites.results().items())][sizes[0] - 1 :]


class Without(Participation):
    def __init__(self, missed):
        self.missed = [*missed]

    def validate(self, num_clients):
        pass

    def cohort(self, round, num_clients, seed):
        return np.arange(int(round in self.missed), num_clients)


OUTAGES = {"middle": range(1, 3), "end": range(3, ROUNDS)}
FAST = {("pfedme", "end"), ("fedavg-ft", "end"), ("fedsa", "middle")}


@pytest.mark.parametrize(
    ("name", "outage"),
    [
        pytest.param(name, outage, marks=[] if (name, outage) in FAST else pytest.mark.slow)
        for name in NAMES
        for outage in OUTAGES
    ],
)
def test_an_outage_equals_a_simulation_that_does_not_sample_the_site(name, outage, tmp_path):
    missed = OUTAGES[outage]
    results = with_outage(tmp_path, missed, (1, 1), fit_with_pauses, name, missed, (1, 1))
    strategy = named(name, num_clients=2, participation=Without(missed))
    trainer_of(strategy, ROUNDS).fit(Net(), ClientLoaders(loader_of), ClientLoaders(validation_loader))
    for site, result in enumerate(results):
        assert result["personal"] == pytest.approx(personal_of(strategy, site), rel=1e-6, abs=1e-6)
        assert result["test"] == results[0]["test"] and f"test/loss/site_{site}" in result["test"]


def fedper_in_plain_torch(missed, num_sites):
    models = [Net() for _ in range(num_sites)]
    for round in range(ROUNDS):
        present = range(int(round in missed), num_sites)
        for site in present:
            optimizer = models[site].configure_optimizers()
            for features, labels in loader_of(site):
                optimizer.zero_grad()
                cross_entropy(models[site](features), labels).backward()
                optimizer.step()
        total, bodies = sum(SAMPLES[site] for site in present), [deepcopy(each.body.state_dict()) for each in models]
        mean = {name: sum(bodies[site][name] * SAMPLES[site] / total for site in present) for name in bodies[0]}
        for model in models:
            model.body.load_state_dict(mean)
    return models


@pytest.mark.parametrize("sizes", [(1, 1, 1), pytest.param((2, 1), marks=pytest.mark.slow)])
def test_fedper_with_an_outage_equals_plain_torch(sizes, tmp_path):
    missed = OUTAGES["middle"]
    results = with_outage(tmp_path, missed, sizes, fit_with_pauses, "fedper", missed, sizes)
    for site, model in enumerate(fedper_in_plain_torch(missed, len(sizes))):
        features, labels = samples_of(site, split=1).tensors
        assert distance(results[site]["weights"], weights_of(model)) < 1e-6
        loss = cross_entropy(model(features), labels).item()
        assert results[0]["test"][f"test/loss/site_{site}"] == pytest.approx(loss, abs=1e-6)


MARKS = {"body": 1001.625, "head": 2002.375, "buffer": 3003.125}


def record_tensors(site):
    """Which marks are in the tensors that this site sends, and its warnings."""
    sent, initialize = [], Snapshots.__init__

    def recording(self, network, *args):
        send = network.send

        def record(rank, header, tensors=()):
            sent.extend((header["kind"], tensor.detach().numpy().tobytes()) for tensor in tensors)
            send(rank, header, tensors)

        network.send = record
        initialize(self, network, *args)

    Snapshots.__init__, module = recording, Net()
    module.body.mark, module.head.mark = (torch.nn.Parameter(torch.full((8,), MARKS[k])) for k in ("body", "head"))
    module.register_buffer("mark", torch.full((8,), MARKS["buffer"]))
    options = {"head": "head.*", "float_buffers": "local", "weighting": "uniform"}
    trainer = trainer_of(named("fedper", data="own", on_peer_loss="drop", **options), ROUNDS, [Pause(1, 3)])
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer.fit(module, loader_of(site))
    forms = [(name, struct.pack(code, mark) * 2) for name, mark in MARKS.items() for code in "fd"]
    found = {(kind, name) for kind, data in sent for name, form in forms if form in data}
    return found, any("personal model starts untrained" in str(each.message) for each in caught)


def test_a_site_that_returns_without_a_checkpoint_gets_nothing_personal_and_warns(tmp_path):
    (returned, has_warned), (stayed, other_has_warned) = with_outage(tmp_path, range(1, 3), (1, 1), record_tensors)
    assert {name for _, name in returned | stayed} == {"body"} and ("state", "body") in stayed
    assert has_warned and not other_has_warned


def unsupported(site):
    shared = trainer_of(named("fedper", num_clients=2, on_peer_loss="drop"))
    return error_of(shared.fit, Net(), loader_of(0)), error_of(fit, site, "ifca", 1, num_clusters=2)


def test_shared_data_and_clusters_are_rejected(tmp_path):
    for shared, clusters in run_sites((1, 1), tmp_path, unsupported):
        assert "only with data='own'" in shared and "does not declare fault tolerance" in clusters
