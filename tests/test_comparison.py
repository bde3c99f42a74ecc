"""Algorithms side by side: what is refused before anything runs, what is not run twice, and what the table says."""

from __future__ import annotations

import csv
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml
from documentation import ROOT

from lightning_fed.cli import compare as command
from lightning_fed.comparison import comparison
from lightning_fed.comparison.configs import config_of_run, nested, read_config
from lightning_fed.comparison.results import History, Results, as_latex
from lightning_fed.comparison.runs import DONE, Run

BASE = str(ROOT / "configs" / "comparison" / "base.yaml")


def history(*values: float) -> History:
    rounds = np.arange(1.0, len(values) + 1)
    spent = {"epoch": rounds, "bytes": 100 * rounds, "virtual_seconds": 0 * rounds}
    return History({**spent, "acc": np.array(values)})


def test_changes_are_nested_or_have_dots() -> None:
    changes = {"a.b": 1, "a": {"c.d": 2}, "a.c": {"e": 3}, "f": [4]}
    assert nested(changes) == {"a": {"b": 1, "c": {"d": 2, "e": 3}}, "f": [4]}


@pytest.mark.integration
def test_a_variant_keeps_what_it_does_not_change(tmp_path: Path) -> None:
    config = read_config([BASE], {"trainer.strategy.class_path": "lightning_fed.GossipStrategy"}, "gossip")
    run = config_of_run(config, tmp_path, 7, {"local_steps": 30, "bytes": 1e6})
    strategy, data = run["trainer"]["strategy"], run["data"]["init_args"]
    assert strategy["class_path"] == "lightning_fed.GossipStrategy"
    assert (strategy["init_args"]["num_clients"], strategy["init_args"]["seed"]) == (20, 7)
    assert (run["seed_everything"], data["seed"], run["trainer"]["max_steps"]) == (7, 7, 30)
    limits = {"max_local_steps": 30, "max_bytes": 1e6}
    assert run["trainer"]["callbacks"][-1]["init_args"] == {"folder": str(tmp_path), **limits}


@pytest.mark.integration
def test_the_configuration_that_a_run_has_saved_is_a_base(tmp_path: Path) -> None:
    saved = tmp_path / "config.yaml"
    config = read_config([BASE], {}, "first")
    saved.write_text(yaml.dump(config))
    assert "ckpt_path" in config and read_config([str(saved)], {}, "again") == config


@pytest.mark.integration
def test_the_variants_of_the_example_are_what_fit_takes() -> None:
    file = str(ROOT / "configs" / "comparison" / "digits.yaml")
    settings = command.parser_of_settings().parse_args(["--config", file]).as_dict()
    for name, changes in settings["variants"].items():
        assert read_config([BASE], changes, name)["trainer"]["strategy"]["class_path"].startswith("lightning_fed.")


def test_the_table_tells_what_a_target_costs() -> None:
    histories = {
        "slow": [history(0.1, 0.5, 0.6), history(0.2, 0.4, 0.55)],
        "good": [history(0.5, 0.8, 0.9), history(0.7, 0.85, 0.95)],
    }
    head, good, slow = Results(histories, "acc", "max", target=0.7).table()
    assert good == ["good", "0.9250 ± 0.0354", "", "3", "300", "2", "150"]
    assert slow[:2] == ["slow", "0.5750 ± 0.0354"] and slow[-2:] == ["never", "never"]
    assert slow[2] == "0.3500 (-0.2853 to 0.9853)" and len(head) == len(slow)
    assert Results(histories, "acc", "min").ranking() == ["slow", "good"]
    assert r"0.9250 $\pm$ 0.0354 &" in as_latex([head, good])


@pytest.mark.parametrize("seeds", [3, 5])
def test_the_interval_separates_equal_methods_at_its_nominal_rate(seeds: int) -> None:
    separated = []
    for draw in np.random.default_rng(0).normal(size=(2000, 2, seeds)):
        histories = {name: [*map(history, ends)] for name, ends in zip("AB", draw)}
        interval = Results(histories, "acc", "max").table()[-1][2]
        separated.append(float(interval.split()[1].lstrip("(")) > 0)
    assert 0.03 <= np.mean(separated) <= 0.06


def test_the_axis_of_what_some_spend_tenfold_is_logarithmic() -> None:
    cheap, dear = history(0.5, 0.8), history(0.5, 0.9)
    dear.columns["bytes"] *= 11
    results = Results({"cheap": [cheap], "dear": [dear], "local": [history(0.1)]}, "acc", "max")
    assert [axes.get_xscale() for axes in results.draw().axes] == ["linear", "log"]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"variants": {"A": {"trainer.strategyy": 1}}}, "'A' is not a valid config"),
        ({"variants": {"A": {"trainer.strategy.init_args.muu": 1}}}, "'A' is not a valid config.*muu"),
        ({"variants": {}}, "name something to compare"),
        ({"variants": {"local": {}}}, "names of baselines"),
        ({"variants": {"A": {}}, "baselines": ["pooled"]}, "baselines='pooled' is not one of"),
        ({"variants": {"A": {}}, "budget": {"hours": 1}}, "budget='hours' is not one of"),
        ({"variants": {"A": {}}, "grid": {"model.init_args.lr": []}}, "'model.init_args.lr' has no values"),
        ({"variants": {"A": {}}, "seeds": 0}, "seeds=0 must be at least 1"),
    ],
)
def test_what_cannot_run_is_named_before_anything_runs(settings: Any, words: str, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=words):
        comparison.compare(BASE, out=str(tmp_path / "out"), **settings)
    assert not (tmp_path / "out").exists()


def test_two_variants_of_one_name_are_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "two.yaml"
    file.write_text(f"base: {BASE}\nout: {tmp_path / 'out'}\nvariants:\n  A: {{}}\n  B: {{}}\n  A: {{model.lr: 1}}\n")
    with pytest.raises(SystemExit, match="2"):
        command.main(["--config", str(file)])
    assert f"'A' is repeated in line 6 of {file}" in capsys.readouterr().err
    assert not (tmp_path / "out").exists()


def test_what_diverges_in_the_tuning_is_not_chosen(tmp_path: Path) -> None:
    runs = [Run("A", 0, tmp_path / name, {}) for name in ("failed", "diverged", "good", "better")]
    for run, accuracy in zip(runs, (None, "", "0.5", "0.7")):
        run.folder.mkdir()
        run.folder.joinpath("log.txt").write_text("not finite")
        if accuracy is not None:
            run.folder.joinpath("history.csv").write_text(f"epoch,acc\n1,{accuracy}\n")
            run.folder.joinpath(DONE).touch()
    assert comparison.best_of(runs, "acc", "max") == 3
    assert comparison.best_of(runs, "acc", "min") == 2
    with pytest.raises(RuntimeError, match="'A' fails or diverges at every grid point"):
        comparison.best_of(runs[:2], "acc", "max")
    with pytest.raises(ValueError, match=r"'loss' was not measured\. There are epoch, acc"):
        comparison.best_of(runs, "loss", "max")


def test_a_failed_run_tells_its_traceback(tmp_path: Path) -> None:
    run = Run("A", 0, tmp_path, {})
    for log, told in {
        "Epoch 1\nTraceback (most recent call last):\n  File\nValueError: no\n": "Traceback (most recent call last):",
        "Epoch 1\nerror: no such file\n\n": "error: no such file",
        "Epoch 1\nerror: no such file\nA note.\n": "error: no such file",
        "": "the log is empty",
    }.items():
        tmp_path.joinpath("log.txt").write_text(log)
        assert run.failure().splitlines()[0] == told


def test_a_repeated_error_is_reported_once(tmp_path: Path, monkeypatch, capsys) -> None:
    def fail(self, arguments, environment, log, stop):
        variant = environment["WANDB_JOB_TYPE"]
        error = "KeyError: 'other'" if variant == "C" else f"OSError: cannot write {log.parent}/samples"
        log.write_text(f"Epoch 0\nTraceback (most recent call last):\n  File '{variant}.py'\n{error}\n")
        return False

    monkeypatch.setattr("lightning_fed.comparison.workers.Worker.run", fail)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    spec = {"base": BASE, "out": str(tmp_path / "out"), "variants": {"A": {}, "B": {}, "C": {}}, "seeds": 2}
    tmp_path.joinpath("it.yaml").write_text(yaml.safe_dump(spec))
    assert command.main(["--config", str(tmp_path / "it.yaml")]) == 1
    shown = "".join(capsys.readouterr())
    assert shown.count("cannot write") == shown.count("KeyError") == 1
    assert "6 of 6 runs have failed (A: 2, B: 2, C: 2)" in shown


@pytest.mark.integration
def test_a_folder_with_results_of_other_settings_is_refused(tmp_path: Path) -> None:
    place = tmp_path / "A" / "seed=0"
    place.mkdir(parents=True)
    place.joinpath("config.yaml").write_text(yaml.safe_dump({"trainer": {}}))
    with pytest.raises(ValueError, match=r"has results of other settings \(A, seed 0, 1 in all\).*overwrite=true"):
        comparison.compare(BASE, {"A": {}}, seeds=1, out=str(tmp_path))
    assert not Run("A", 0, place, {}).is_done


@pytest.mark.integration
def test_an_interrupted_comparison_goes_on(tmp_path: Path) -> None:
    spec = {
        "base": BASE,
        "out": str(tmp_path / "out"),
        "variants": {"FedAvg": {}, "broken": {"model.init_args.lr": 1e30}},
        "baselines": ["centralized", "local"],
        "seeds": 1,
        "budget": {"rounds": 2},
    }
    tmp_path.joinpath("it.yaml").write_text(yaml.safe_dump(spec))
    command = [sys.executable, "-m", "lightning_fed", "compare", "--config", str(tmp_path / "it.yaml")]
    first = subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    done = tmp_path / "out" / "FedAvg" / "seed=0" / DONE
    while not done.exists() and first.poll() is None:
        time.sleep(0.1)
    first.send_signal(signal.SIGINT)
    assert first.wait(60) == 130
    finished = done.stat().st_mtime_ns
    second = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert second.returncode != 0 and "failed: broken, seed 0" in second.stderr + second.stdout
    assert done.stat().st_mtime_ns == finished
    del spec["variants"]["broken"]
    results = comparison.compare(**spec)
    assert results.ranking()[0] == "centralized" and results.ranking()[-1] == "local"
    with open(tmp_path / "out" / "results.csv", newline="") as file:
        assert {row["variant"] for row in csv.DictReader(file)} == {"FedAvg", "centralized", "local"}
    assert {"table.md", "table.tex", "curves.png", "sweep.yaml"} <= {path.name for path in (tmp_path / "out").iterdir()}
