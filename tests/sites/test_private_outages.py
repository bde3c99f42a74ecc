"""Sample-level privacy at sites that fail: every step that was sent counts, and no noise is used twice."""

import json
import math
import shutil
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
from elastic_ranks import Gates
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from site_runs import Net, Sites, distance, error_of, named, run_sites, trainer_of, training_loader, weights_of

from lightning_fed import SampleLevelPrivacy
from lightning_fed.features.fault_tolerance.network.exchange import ElasticExchange
from lightning_fed.features.sample_privacy import ledger
from lightning_fed.federation.plan.secret import Secret

accountants = pytest.importorskip("opacus.accountants")
pytestmark = pytest.mark.integration

STEPS, NOISE, DELTA = (3, 5), 2.0, 1e-3  # STEPS: of each site in a round


def opacus_epsilons(*rounds, noise=NOISE):
    """Of each site, after its number of rounds."""
    accountant, epsilons = accountants.RDPAccountant(), []
    for count, steps in zip(rounds, STEPS):
        accountant.history = [(noise, 1 / steps, count * steps)]
        epsilons.append(accountant.get_epsilon(DELTA))
    return epsilons


class OnlyNoise(Net):
    """Appends each step's gradient, which is pure noise, to a file."""

    def training_step(self, batch, batch_idx):
        return 0 * super().training_step(batch, batch_idx)

    def on_before_optimizer_step(self, optimizer):
        with open("noise.txt", "a") as file:
            print(self.head.bias.grad.tolist(), file=file)


class Crash(Callback):
    """Raises when a round has been sent, but not saved."""

    def __init__(self, round):
        self.round = round

    def on_train_epoch_end(self, trainer, module):
        if trainer.current_epoch == self.round:
            raise RuntimeError("crash")


class Pause(Callback):
    def __init__(self, *rounds):
        self.gates = Gates(*rounds)

    def on_train_epoch_start(self, trainer, module):
        self.gates.reach(trainer.current_epoch)


def fit(site, epochs, *callbacks, name="fedavg", module=Net, folder=".", privacy=None, **options):
    privacy = SampleLevelPrivacy(clip=1.0, delta=DELTA, **(privacy or {"noise_multiplier": NOISE}))
    strategy = named(name, data="own", sample_privacy=privacy, **{"on_peer_loss": "drop", **options})
    saving = ModelCheckpoint(f"{folder}/checkpoints", save_last=True, every_n_epochs=2)
    trainer = trainer_of(strategy, epochs, [*callbacks, saving], default_root_dir=folder)
    trainer.fit(module := module(), training_loader(site), ckpt_path="last")
    return {
        "weights": weights_of(module),
        "epsilons": strategy.client_epsilons().tolist(),
        "logged": float(trainer.callback_metrics.get("fed/sample_epsilon", 0)),
        "noise": strategy.federation.local_privacy.accountants.noise_multiplier,
        "rounds": strategy.round,
    }


def noise_of(folder):
    return (folder / "noise.txt").read_text().splitlines()


def in_both_modes(site, limit):
    cases = {
        "gossip": {"name": "gossip"},
        "limit": {"privacy": {"noise_multiplier": NOISE, "max_epsilon": limit}, "rounds_per_epoch": 3},
        "target": {"privacy": {"target_epsilon": 2.0, "max_epsilon": 3.0}, "cohort_size": 1, "seed": 0},
    }
    with patch.object(Secret, "draw", return_value=Secret.draw(site)):
        return {
            case: [fit(site, 3, folder=case + mode, on_peer_loss=mode, **options) for mode in ("raise", "drop")]
            for case, options in cases.items()
        }


def test_fault_tolerance_changes_neither_weights_nor_epsilon(tmp_path):
    for cases in run_sites((1, 1), tmp_path, in_both_modes, max(opacus_epsilons(2, 2)) + 0.01):
        for case, (strict, tolerant) in cases.items():
            assert distance(strict.pop("weights"), tolerant.pop("weights")) < 1e-6, case
            assert strict == tolerant, case
        assert cases["limit"][1]["epsilons"] == pytest.approx(opacus_epsilons(2, 2))


def fit_with_pauses(site, name):
    return fit(site, 7, Pause(3, 5), name=name, module=OnlyNoise)


@pytest.mark.parametrize(
    ("name", "loses_disk"),
    [("fedavg", False), pytest.param("gossip", True, marks=pytest.mark.slow)],
)
def test_a_returning_site_counts_unsaved_rounds_but_not_missed_ones(name, loses_disk, tmp_path):
    with Sites((1, 1), tmp_path, fit_with_pauses, name) as sites:
        sites.await_round(3)
        sites.kill(0)  # its checkpoint has two of its three rounds
        for folder in ("checkpoints", ledger.FOLDER) if loses_disk else ():
            shutil.rmtree(tmp_path / "site0" / folder)
        sites.open(3)
        sites.await_round(5, 1)
        sites.restart(0)
        sites.await_round(5)
        sites.open(5)
        results = sites.results()
    noise = noise_of(tmp_path / "site0")
    assert len(set(noise)) == len(noise) and len(noise) in (4 * STEPS[0], 5 * STEPS[0])
    expected = opacus_epsilons(len(noise) // STEPS[0], 7)
    for result in results.values():
        assert result["epsilons"] == pytest.approx(expected) and result["logged"] == pytest.approx(max(expected))


def crash(site, options):
    return error_of(fit, site, 5, Crash(2), module=OnlyNoise, **options)


def resume(site, options):
    return fit(site, 5, module=OnlyNoise, **options)


@pytest.mark.parametrize(
    ("options", "rounds"),
    [
        ({"privacy": {"target_epsilon": 3.0}}, 4),
        pytest.param({}, 5, marks=pytest.mark.slow),
        pytest.param({"on_peer_loss": "raise"}, 5, marks=pytest.mark.slow),
    ],
)
def test_a_round_that_all_sites_repeat_counts_twice_and_has_new_noise(options, rounds, tmp_path):
    assert all(run_sites((1, 1), tmp_path, crash, options))
    for site, result in enumerate(run_sites((1, 1), tmp_path, resume, options)):
        noise = noise_of(tmp_path / f"site{site}")
        assert result["rounds"] == rounds and len(set(noise)) == len(noise) == (rounds + 1) * STEPS[site]
        assert result["epsilons"] == pytest.approx(opacus_epsilons(rounds + 1, rounds + 1, noise=result["noise"]))
        assert max(result["epsilons"]) <= options.get("privacy", {}).get("target_epsilon", math.inf)


def fill_the_disk(site):
    """The steps that were on disk at each upload; site 1 cannot write after its second one."""
    on_disk, upload, stage = [], ElasticExchange.upload_mean, ledger.StagedFile

    def watched(*args):
        (path,) = Path("checkpoints", ledger.FOLDER).glob("*.json")
        on_disk.extend(json.loads(path.read_text())["spent"]["steps"][str(STEPS[site])])
        return upload(*args)

    def failing(*args):
        if site == 1 and len(on_disk) == 2:
            raise OSError("No space left on device")
        return stage(*args)

    with patch.object(ElasticExchange, "upload_mean", watched), patch.object(ledger, "StagedFile", failing):
        return error_of(fit, site, 5), on_disk


def test_an_update_is_sent_only_after_its_steps_are_on_disk(tmp_path):
    survivor, (error, on_disk) = run_sites((1, 1), tmp_path, fill_the_disk)
    assert survivor == ("", [3, 6, 9, 12, 15])
    assert "budget could not be written" in error and on_disk == [5, 10]


def try_to_resume(site):
    return error_of(resume, site, {})


@pytest.mark.slow
@pytest.mark.parametrize("message", ["has no record of its spent privacy budget", "is damaged"])
def test_a_site_whose_budget_is_unknown_does_not_train(message, tmp_path):
    run_sites((1, 1), tmp_path, crash, {})
    (tmp_path / "site1/noise.txt").unlink()
    for path in (tmp_path / "site1").rglob(f"{ledger.FOLDER}/*.json"):
        path.write_text("{")
    if message != "is damaged":
        shutil.rmtree(tmp_path / "site1")
    assert message in run_sites((1, 1), tmp_path, try_to_resume)[1]
    assert not (tmp_path / "site1/noise.txt").exists()


def without_fault_tolerance(site):
    strict = partial(fit, site, on_peer_loss="raise")
    strict(2, folder="first")
    strict(2, folder="first")  # resumes, and has nothing to do
    shutil.copytree("first", "moved", ignore=shutil.ignore_patterns(ledger.FOLDER))
    with pytest.warns(UserWarning, match="found no privacy-ledger"):
        results = {"moved": strict(3, folder="moved")}
    shutil.rmtree("first/checkpoints")
    results["from scratch"] = strict(1, folder="first")

    Path("file").touch()
    privacy = SampleLevelPrivacy(clip=1.0, delta=DELTA, noise_multiplier=NOISE)
    for root in ("memory://run", "file/unwritable"):
        strategy = named("fedavg", data="own", sample_privacy=privacy)
        with pytest.warns(UserWarning, match="budget could not be written") if "file" in root else nullcontext():
            trainer_of(strategy, 1, default_root_dir=root).fit(Net(), training_loader(site))
        results[root] = {"epsilons": strategy.client_epsilons().tolist()}

    target = {"folder": "target", "privacy": {"target_epsilon": 3.0}}
    strict(3, **target)  # the last round is not saved
    return results, strict(3, **target)


def test_without_fault_tolerance_the_ledger_causes_no_error(tmp_path):
    for results, used_up in run_sites((1, 1), tmp_path, without_fault_tolerance):
        for case, result in results.items():
            assert result["epsilons"] == pytest.approx(opacus_epsilons(*[3 if case == "moved" else 1] * 2)), case
        assert used_up["rounds"] == 2 and 2.9 < max(used_up["epsilons"]) <= 3.0


def test_each_site_keeps_its_own_noise_after_a_crash(tmp_path):
    options = {"privacy": {"target_epsilon": 3.0, "noise_per_client": True}}
    assert all(run_sites((1, 1), tmp_path, crash, options))
    for result in run_sites((1, 1), tmp_path, resume, options):
        assert result["rounds"] == 4 and result["epsilons"] == pytest.approx([2.99, 2.99], abs=0.01)
