"""Runs resume after sites have joined, left or changed in size. A site is a letter, which also names its disk."""

import os
import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from hub_runs import run_hub_sites
from hubs import running_hub
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from site_runs import error_of, named, run_sites, trainer_of
from stored_runs import fit_site, unpack
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from lightning_fed import SampleLevelPrivacy
from lightning_fed.compression import Identity
from lightning_fed.federation.exchange.ranks import Ranks

pytestmark = pytest.mark.integration
TARGETS = {"a": 1.0, "b": -2.0, "c": 4.0, "d": 8.0}
LR, DECAY, MOMENTUM = 0.3, 0.95, 0.5
SERVER = {"server_optimizer": partial(torch.optim.SGD, lr=1.0, momentum=MOMENTUM), "own_parameters": "personal"}
# Each site's minibatches: sizes change, a site joins in front, one leaves from the middle, nothing changes.
LIFE = [dict(a=2, b=3), dict(a=4, b=2), dict(c=5, a=4, b=2), dict(c=3, b=2), dict(c=3, b=2)]
GROWING = [dict(a=2, b=2), dict(c=2, a=2, b=2), dict(c=2, b=2)]


class Quadratic(LightningModule):
    """A step moves both parameters the fraction ``lr`` of the way to the site's target."""

    def __init__(self, decay=DECAY, momentum=0.0):
        super().__init__()
        self.shared, self.personal = nn.Parameter(torch.zeros(1)), nn.Parameter(torch.zeros(1))
        self.decay, self.momentum = decay, momentum

    def training_step(self, batch, index):
        return ((self.shared - batch).square() + (self.personal - batch).square()).mean() / 2

    def validation_step(self, batch, index):
        self.log("val/target", batch.mean())

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=LR, momentum=self.momentum)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, self.decay)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    def on_save_checkpoint(self, checkpoint):
        checkpoint["note"] = f"confidential {Path.cwd().name}"

    def on_load_checkpoint(self, checkpoint):
        assert checkpoint["note"].startswith("confidential")


class Stream(IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(self.samples)


def fit(name, batches, epochs, strategy="fedavg", module=Quadratic, saving=None, wrap=list, steps=-1, **options):
    folder = options.pop("folder", ".")
    strategy, module = named(strategy, data="own", timeout=60.0, ping_timeout=20.0, **options), module()
    best, stopping = ModelCheckpoint(f"{folder}/best", monitor="val/target"), EarlyStopping("val/target", patience=99)
    last = ModelCheckpoint(f"{folder}/last", save_last=True, **(saving or {}))
    trainer = trainer_of(strategy, epochs, [best, last, stopping], max_steps=steps)
    samples = torch.full((2 * batches,), TARGETS[name])
    trainer.fit(module, DataLoader(wrap(samples), 2), DataLoader(samples[:1]), ckpt_path="last")
    return {
        "model": [module.shared.item(), module.personal.item()],
        "progress": (strategy.round, trainer.global_step),
        "best": [float(best.best_model_score or 0), float(stopping.best_score)],
        "epsilons": strategy.client_epsilons().tolist(),
    }


def fit_cases(site, root, sizes, epochs, cases):
    name, results, start = [*sizes][site], {}, Path.cwd()
    for case, options in cases.items():
        (root / case / name).mkdir(parents=True, exist_ok=True)
        os.chdir(root / case / name)
        results[case] = fit(name, sizes[name], epochs, **options)
    os.chdir(start)
    return results


def run(root, sizes, epochs, cases, function=fit_cases):
    return run_sites([1] * len(sizes), root, function, root, sizes, epochs, cases)


def errors(*args):
    return error_of(fit_cases, *args)


def fedavgm(rounds):
    """After each round: the global model, the personal parameters, and the Trainer's steps."""
    model, velocity, step, personal = 0.0, 0.0, 0, dict.fromkeys(TARGETS, 0.0)
    for sizes in rounds:
        mean = 0.0
        for name, batches in sizes.items():
            left = np.prod([1 - LR * DECAY ** (step + index) for index in range(batches)])
            personal[name] = TARGETS[name] + left * (personal[name] - TARGETS[name])
            mean += (TARGETS[name] + left * (model - TARGETS[name])) * batches / sum(sizes.values())
        velocity = MOMENTUM * velocity + model - mean
        model, step = model - velocity, step + max(sizes.values())
        yield model, dict(personal), step


def assert_life(rounds, run_round):
    for number, (sizes, (model, personal, step)) in enumerate(zip(rounds, fedavgm(rounds)), 1):
        for name, results in zip(sizes, run_round(sizes, number), strict=True):
            for case, result in results.items():
                where = case, number, name
                assert result["progress"] == (number, step), where
                assert result["model"] == pytest.approx([model, personal[name]], abs=1e-5), where
                assert result["best"] == pytest.approx([np.mean([TARGETS[each] for each in sizes])] * 2), where


@pytest.mark.parametrize("on_peer_loss", ["raise", "drop"])
def test_schedule_server_optimizer_and_personal_state_carry_over(on_peer_loss, tmp_path):
    options = SERVER | {"on_peer_loss": on_peer_loss}
    cases = {
        "epoch end": options,
        "last batch": options | {"saving": {"every_n_train_steps": 1}},
        "validation, stream": options | {"saving": {"save_on_train_epoch_end": False}, "wrap": Stream},
    }
    assert_life(LIFE, partial(run, tmp_path, cases=cases))


def test_roster_names_match_sites_that_are_replaced_and_reordered(tmp_path):
    cases = {mode: SERVER | {"on_peer_loss": mode} for mode in ("raise", "drop")}
    cases |= {f"common {mode}": options | {"folder": ".."} for mode, options in cases.items()}

    def run_round(sizes, number):
        (folder := tmp_path / str(number)).mkdir()
        with running_hub(folder, [*sizes]) as hub:
            return run_hub_sites(hub, folder / "sites", fit_cases, tmp_path, sizes, number, cases)

    assert_life([dict(a=2, b=3, c=2), dict(d=4, c=2, b=3)], run_round)


def scaffold(rounds):
    model, variates = 0.0, dict.fromkeys(TARGETS, 0.0)
    for sizes in rounds:
        mean, ends = np.mean([variates[name] for name in sizes]), []
        for name, steps in sizes.items():
            optimum = TARGETS[name] - mean + variates[name]
            ends.append(optimum + (1 - LR) ** steps * (model - optimum))
            variates[name] += (model - ends[-1]) / (steps * LR) - mean
        model = np.mean(ends)
    return model


def sgd(rounds, momentum=0.0):
    """On the sites' mean loss, which equals averaging their local steps, since all have the same curvature."""
    model = velocity = 0.0
    for sizes in rounds:
        for _ in range(max(sizes.values())):
            velocity = momentum * velocity + model - np.mean([TARGETS[name] for name in sizes])
            model -= LR * velocity
    return model


def test_means_of_client_state_and_decentralized_models(tmp_path):
    constant = {"module": partial(Quadratic, 1.0)}
    gossip = {"strategy": "gossip", "topology": "complete", **constant}
    cases = {
        **{name: {"strategy": name, **constant} for name in ("scaffold", "fedvarp", "mifa")},
        "econtrol": {"strategy": "econtrol", "compressor": Identity(), "module": partial(Quadratic, 1.0, MOMENTUM)},
        "gossip": gossip,
        "tolerant gossip": gossip | {"on_peer_loss": "drop"},
    }
    rounds = [dict.fromkeys(sizes, batches) for sizes, batches in zip(GROWING, (2, 4, 3))]
    for number, sizes in enumerate(rounds, 1):
        expected = dict.fromkeys(cases, sgd(rounds[:number]))
        expected |= {"scaffold": scaffold(rounds[:number]), "econtrol": sgd(rounds[:number], MOMENTUM)}
        for results in run(tmp_path, sizes, number, cases):
            assert {case: each["model"][0] for case, each in results.items()} == pytest.approx(expected, abs=1e-5)


def test_modest_continues_from_its_newest_model(tmp_path):
    cases = {"run": {"strategy": "modest", "success_fraction": 1.0, "module": partial(Quadratic, 1.0)}}
    before = run(tmp_path, GROWING[0], 1, cases)[0]["run"]["model"][0]
    means = [(TARGETS[one] + TARGETS[other]) / 2 for one, other in ("ab", "ac", "bc")]
    for results in run(tmp_path, GROWING[1], 2, cases):
        assert min(abs(mean + (1 - LR) ** 2 * (before - mean) - results["run"]["model"][0]) for mean in means) < 1e-5


@pytest.mark.parametrize("sizes", [dict(a=2, b=2), dict(c=6, a=6, b=6)], ids=["smaller", "joined"])
def test_an_interrupted_round_starts_again(sizes, tmp_path):
    options = {"module": partial(Quadratic, 1.0), "saving": {"every_n_train_steps": 7}}
    cases = {mode: options | {"on_peer_loss": mode} for mode in ("raise", "drop")}
    run(tmp_path, first := dict(a=4, b=4), 2, cases)
    for results in run(tmp_path, sizes, 3, cases):
        for case, result in results.items():
            assert result["progress"] == (3, 7 + 2 * sizes["a"]), case
            assert result["model"][0] == pytest.approx(sgd([first, sizes, sizes]), abs=1e-5), case


def test_privacy_budgets_follow_their_sites(tmp_path):
    accountants = {name: pytest.importorskip("opacus.accountants").RDPAccountant() for name in TARGETS}
    privacy = SampleLevelPrivacy(clip=1.0, noise_multiplier=2.0, delta=1e-3)
    cases = {mode: {"on_peer_loss": mode, "sample_privacy": privacy} for mode in ("raise", "drop")}
    for number, sizes in enumerate([dict(a=2, b=3), dict(c=2, a=3, b=3), dict(c=2, b=2)], 1):
        for name, batches in sizes.items():
            accountants[name].history.append((2.0, 1 / batches, batches))
        expected = [accountants[name].get_epsilon(1e-3) for name in sizes]
        for results in run(tmp_path, sizes, number, cases):
            assert [result["epsilons"] for result in results.values()] == [pytest.approx(expected)] * 2


def received_while_joining(*args):
    received, broadcast = [], Ranks.broadcast_bytes
    Ranks.broadcast_bytes = lambda *args: received.append(broadcast(*args)) or received[-1]
    return fit_cases(*args)["run"]["model"], b"".join(received)


def test_a_new_site_of_two_ranks_receives_only_shared_state(tmp_path):
    shared, personal = run(tmp_path, GROWING[0], 1, {"run": SERVER})[0]["run"]["model"]
    ranks = run_sites((2, 1, 1), tmp_path, received_while_joining, tmp_path, GROWING[1], 2, {"run": SERVER})
    assert len({model[0] for model, _ in ranks}) == 1
    for model, received in ranks[:2]:
        assert model[1] == pytest.approx(TARGETS["c"] * LR * DECAY**2)  # one step, from its own initial value
        assert np.float32(shared).tobytes() in received
        assert np.float32(personal).tobytes() not in received and b"confidential" not in received


def test_changes_that_would_corrupt_the_state_are_rejected(tmp_path):
    cases = {"copied": {}, "tracking": {"strategy": "dsgt"}, "common": {"folder": ".."}}
    run(tmp_path, GROWING[0], 1, cases)
    shutil.copytree(tmp_path / "copied/a", tmp_path / "copied/c")
    for case, words in {
        "copied": "copies of the same",
        "tracking": "'trackers'",
        "common": "its own `dirpath`",
    }.items():
        for error in run(tmp_path, GROWING[1], 2, {case: cases[case]}, errors):
            assert error.startswith("ValueError") and words in error, error


def test_fault_tolerant_sites_reject_a_copied_disk(tmp_path):
    run(tmp_path, GROWING[0], 1, cases := {"run": {"on_peer_loss": "drop"}})
    shutil.copytree(tmp_path / "run/a", tmp_path / "run/c")
    found = run(tmp_path, GROWING[1], 2, cases, errors)
    assert all(found) and any("copies of the same" in error for error in found), found


def test_a_site_with_an_old_disk_does_not_take_the_others_back(tmp_path):
    cases = {"run": {"saving": {"save_top_k": -1}}}
    run(tmp_path, GROWING[1], 1, cases)
    run(tmp_path, GROWING[2], 2, cases)
    assert all("rejoins with an empty" in error for error in run(tmp_path, GROWING[1], 3, cases, errors))


@pytest.mark.parametrize("name", ["sites", "fault_tolerant_sites"])
def test_a_site_joins_a_released_checkpoint(name, tmp_path):
    unpack("71a68c7", tmp_path)
    folder = next(path for path in tmp_path.rglob(name) if path.is_dir())
    for site in (1, 0):
        (folder / f"site{site}").rename(folder / f"site{site + 1}")
    saved = torch.load(folder / "site1/checkpoints/last.ckpt")
    outcomes, batches = zip(*run_sites((1, 1, 1), folder, fit_site, name, "last"))
    first = next(iter(saved["state_dict"]))
    assert outcomes[0][first] == outcomes[1][first] == outcomes[2][first] != saved["state_dict"][first].tolist()
    assert [outcome["round"] for outcome in outcomes] == [4] * 3
    fresh = run_sites((1, 1, 1), tmp_path, fit_site, name, None)[1][1]
    assert batches[1] * 4 == fresh * (4 - saved["lightning_fed"]["round"])
