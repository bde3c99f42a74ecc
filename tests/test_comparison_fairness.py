"""Variants keep their own settings, inputs and folders, and divergence is shown as such."""

from __future__ import annotations

import json
import os
import warnings
from contextlib import suppress
from importlib import import_module
from itertools import permutations
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
import yaml
from documentation import ROOT
from stored_runs import compare as compare_stored
from stored_runs import unpack

from lightning_fed import DittoStrategy, FedAvgStrategy
from lightning_fed.cli import compare as command
from lightning_fed.comparison import compare, inputs, runs
from lightning_fed.comparison.configs import config_of_run, nested, read_config
from lightning_fed.comparison.earlier_runs import clients_work_equally
from lightning_fed.comparison.grids import at_point, variant_grid
from lightning_fed.comparison.metric import direction_of
from lightning_fed.comparison.results import History, Results
from lightning_fed.comparison.variants import Variant, read_variant, warn_of_mixed_evaluation
from lightning_fed.configuration.federated_cli import FederatedCLI
from lightning_fed.report.comparison_page import comparison_page

BASE = str(ROOT / "configs" / "comparison" / "base.yaml")
LR = "model.init_args.lr"


@pytest.fixture
def started(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Trains runs in this process, and lists their names."""
    names = []

    def run_here(run: runs.Run, group: str, *_: Any) -> bool:
        names.append(run.name)
        run.folder.joinpath("log.txt").write_text("no log")
        with suppress(RuntimeError):
            FederatedCLI(["fit", "--config", str(run.write_config("config.yaml", group))])
            run.folder.joinpath(runs.DONE).touch()
        return run.is_done

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(runs, "run_one", run_here)
    return names


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:LightningCLI's args parameter")
def test_a_comparison_shows_divergence_and_notices_a_changed_input(started: list[str]) -> None:
    Path("graph.txt").write_text("0 1\n1 2\n")
    topology = {"class_path": "lightning_fed.topology.GraphFile", "init_args": {"path": "graph.txt"}}
    strategy = {"class_path": "lightning_fed.GossipStrategy", "init_args": {"topology": topology, "num_clients": 3}}
    small = {"trainer.strategy": strategy, "data.init_args": {"num_clients": 3, "batch_size": 256}}
    variants = {"NaN: lr": {LR: 1e30, "trainer.strategy.init_args.clients_per_step": 1}, "../path": small}
    settings: dict[str, Any] = {"variants": variants, "seeds": 1, "budget": {"local_steps": 3}, "out": "runs/out"}

    head, good, bad = compare(BASE, **settings).table()
    assert head[3:] == ["rounds", "steps per client", "gradient evaluations per client", "bytes sent"]
    assert (good[0], good[4], bad[:3]) == ("../path", "3", ["NaN: lr", "diverged", ""])
    assert os.listdir("runs") == ["out"]
    tables = {section.title: section.table for section in comparison_page(Path("runs/out")).sections}
    assert tables["Results"] == [head, good, bad]
    assert {"test/acc", "train/loss", "val/loss"} <= {row[0] for row in tables["All metrics"]}
    assert "model.lr: 1e+30" in tables["Settings that differ"][2][1]
    assert "seed=0" not in str(tables["Settings that differ"])

    Path("graph.txt").write_text("0 1\n1 2\n2 0\n")
    with pytest.raises(ValueError, match=r"from before 'graph.txt' changed \(\.\./path, seed 0, 1 in all\)"):
        compare(BASE, **settings)
    assert len(started) == 2


@pytest.mark.integration
def test_an_earlier_folder_continues_with_the_budget_that_it_met(started: list[str], tmp_path: Path) -> None:
    unpack(2, tmp_path)
    os.chdir("comparison")
    with pytest.warns(UserWarning, match="The stored runs of"):
        assert compare_stored(budget={"rounds": 2}).table()[1] == ["FedAvg", "0.1200", "", "2", "287,040"]
    assert not started and Path("out/FedAvg/seed=0", inputs.INPUTS).exists()


@pytest.mark.integration
def test_trainer_steps_of_earlier_runs_are_not_local_steps_with_unequal_shards(tmp_path: Path) -> None:
    variant = read_variant("A", [BASE], {}, {})
    run = runs.Run("A", 0, tmp_path, variant.config, strategy=variant.strategy)
    assert not clients_work_equally(run)
    run.config["data"]["init_args"]["partitioner"] = {"class_path": "lightning_fed.partition.IID"}
    assert clients_work_equally(run)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("changes", "settings", "words"),
    [
        ({}, {"budget": {"virtual_seconds": 1, "rounds": 9}}, "its strategy has no clock"),
        ({"trainer.strategy": "auto"}, {"budget": {"bytes": 1}}, "does not communicate"),
        ({"trainer.max_epochs": None}, {}, "would never end"),
        ({"trainer.strategy.init_args.mu": -1}, {}, "'A' is not a valid config.*mu=-1"),
        ({"trainer.strategy.init_args.cohort_size": 21}, {}, "'A' is not a valid config.*21"),
        ({}, {"budget": {"rounds": 0}}, "budget.rounds=0"),
        ({}, {"budget": {"local_steps": 2.5}}, "whole number"),
        ({}, {"grid": {name: range(1000) for name in "abc"}}, "grid has 1,000,000,000 points"),
        ({"grid": {LR: 0.1}}, {}, "needs a list of values"),
        ({}, {"metric": "val/accuracy"}, "did you mean val/acc"),
        ({}, {"seeds": 1001}, "at most 1000"),
    ],
)
def test_a_wrong_variant_is_rejected_first(changes: Any, settings: Any, words: str, started: list[str]) -> None:
    with pytest.raises(ValueError, match=words):
        compare(BASE, {"A": changes}, **settings)
    assert not started and not os.listdir()


@pytest.mark.parametrize("changes", [{LR: 1}, {"model.lr": 1}, {"model": {"init_args": {"lr": 1}}}])
def test_a_variants_value_wins_over_the_common_grid(changes: Any) -> None:
    assert variant_grid({LR: [2, 3], "data.batch_size": [4]}, {}, changes) == {"data.batch_size": [4]}
    assert variant_grid({LR: [2, 3]}, {"model.lr": [5]}, {}) == {"model.lr": [5]}
    assert variant_grid({"trainer.strategy.init_args.mu": [1]}, {}, {"trainer": {"strategy": "auto"}}) == {}
    assert nested(at_point({"a": {"b": 1, "c": 1}}, {"a.b": 2, "a.c": 2}, {"a.c": [2]})) == {"a": {"b": 1, "c": 2}}


@pytest.mark.integration
def test_runs_do_not_share_output_folders(tmp_path: Path) -> None:
    callbacks = [
        {"class_path": "ModelCheckpoint", "init_args": {"dirpath": "shared/checkpoints"}},
        {"class_path": "FederationMonitor", "init_args": {"directory": ".."}},
    ]
    run = config_of_run(read_config([BASE], {"trainer.callbacks": callbacks}, "A"), tmp_path, 0, {})
    checkpoint, monitor, _ = (callback["init_args"] for callback in run["trainer"]["callbacks"])
    assert (checkpoint["dirpath"], monitor["directory"]) == (str(tmp_path / "checkpoints"), str(tmp_path / "directory"))


def test_numbers_are_keys_and_names(tmp_path: Path) -> None:
    assert nested({"a.leaves": {2: [0]}}) == {"a": {"leaves": {2: [0]}}}
    file = tmp_path / "compare.yaml"
    file.write_text("base: base.yaml\nvariants:\n  0.10: {}\n  1e-3: {}\n  off: {}\n  '7': {}\n  größer: {}\n")
    variants = command.parser_of_settings().parse_args(["--config", str(file)]).variants
    assert [*variants] == ["0.10", "1e-3", "off", "7", "größer"]


def test_inputs_are_compared_by_content(tmp_path: Path) -> None:
    run, images = tmp_path / "run", tmp_path / "images"
    run.mkdir(), images.mkdir()
    images.joinpath("a.png").write_text("one")
    config = {"data": {"init_args": {"root": str(images), "home": str(tmp_path)}}}
    run.joinpath("config.yaml").write_text(yaml.safe_dump(config))
    inputs.record_inputs(run)
    os.utime(images / "a.png", (1, 1))
    images.joinpath(".DS_Store").touch()
    assert inputs.changed_inputs(run) == []
    images.joinpath("a.png").write_text("two")
    assert inputs.changed_inputs(run) == [str(images)]


def histories(*runs: list[float]) -> list[History]:
    spent = ("epoch", "rounds", "bytes", "virtual_seconds")
    return [History({**dict.fromkeys(spent, np.arange(1.0, len(run) + 1)), "m": np.array(run)}) for run in runs]


@pytest.mark.parametrize(("mode", "bad"), [("max", np.nan), ("min", np.nan), ("max", np.inf), ("min", -np.inf)])
def test_diverged_variants_come_last(mode: Any, bad: float) -> None:
    ends = {"all": histories([bad], [bad]), "one": histories([bad], [1.0]), "none": histories([0.5], [0.5])}
    results = Results(ends, "m", mode)
    assert [row[:3] for row in results.table()[1:]] == [
        ["none", "0.5000 ± 0.0000", ""],
        ["one", "diverged (1 of 2 seeds)", ""],
        ["all", "diverged", ""],
    ]
    assert [text.get_text() for text in results.draw().legends[0].texts] == ["none", "one (diverged)", "all (diverged)"]


def test_a_curve_ends_at_the_value_of_the_table() -> None:
    curve = Results({"A": histories([1.0, 2.0], [1.0, 2.0, 4.0])}, "m", "max").curve("A", "rounds")
    assert curve is not None and (curve[0][-1], curve[1][:, -1].tolist()) == (2.5, [2, 4])


@pytest.mark.parametrize(("mode", "worst"), [("max", "0.1000"), ("min", "0.9000")])
def test_the_table_shows_how_clients_differ(mode, worst):
    (personal,), common = histories([0.5]), histories([0.5])
    endings = {"clients_bottom_tenth": 0.1, "clients_top_tenth": 0.9, "clients_std": 0.2, "new_clients": 0.4}
    personal.columns.update({f"m/{ending}": np.array([value]) for ending, value in endings.items()})
    assert [row[3:6] for row in Results({"personal": [personal], "common": common}, "m", mode).table()] == [
        ["worst tenth", "deviation over clients", "new clients"],
        [worst, "0.2000", "0.4000"],
        ["", "", ""],
    ]


def test_variants_that_are_evaluated_on_different_data_warn():
    variants = {"A": [Variant({}, DittoStrategy())], "B": [Variant({}, FedAvgStrategy())]}
    with pytest.warns(UserWarning, match=r"\['A'\] are evaluated on each client's own data, but \['B'\] on the common"):
        warn_of_mixed_evaluation(variants)


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:LightningCLI's args parameter")
def test_a_repeated_comparison_reuses_runs_whose_config_fit_has_completed(started: list[str]) -> None:
    variants = {"A": {"trainer.strategy.init_args.num_clients": None, "data.init_args.num_clients": 2}}
    for _ in range(2):
        assert compare(BASE, variants, seeds=1, budget={"local_steps": 1}, metric="val/loss").mode == "min"
    assert len(started) == 1


def test_the_direction_follows_from_the_name() -> None:
    assert {direction_of(name, None) for name in ("val_loss", "val/MeanSquaredError", "val/top1_error")} == {"min"}
    assert {direction_of(name, None) for name in ("val/acc/clients_min", "val/r2", "val/mAP")} == {"max"}
    with pytest.warns(UserWarning, match="set mode"):
        assert direction_of("val/quality", None) == "max"
    with pytest.warns(UserWarning, match="highest val/loss first"):
        assert direction_of("val/loss", "max") == "max"


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:LightningCLI's args parameter")
def test_runs_of_edited_code_are_reused_with_a_warning(started: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    Path("edited_model.py").write_text("WIDTH = 1")
    monkeypatch.syspath_prepend(".")
    import_module("edited_model")
    settings: dict[str, Any] = {"variants": {"FedAvg": {}}, "seeds": 1, "budget": {"local_steps": 1}}
    compare(BASE, **settings)
    assert inputs.changed_inputs(Path("comparison/FedAvg/seed=0"), "code") == []
    Path("edited_model.py").write_text("WIDTH = 2")
    with pytest.warns(UserWarning, match=r"reused, although .*edited_model\.py' has changed.*overwrite=true"):
        compare(BASE, **settings)
    assert len(started) == 1
    compare(BASE, **settings, overwrite=True)
    assert len(started) == 2


@pytest.mark.parametrize("source", ["sites/a/?.xlsx", "sites/[ab]/1.xlsx", "sites/*", "sites/a/1.xlsx#May", "linked"])
@pytest.mark.usefixtures("in_tmp_path")
def test_inputs_are_found_as_the_readers_find_them(source: str) -> None:
    run, file = Path("run"), Path("sites/a/1.xlsx")
    for folder in (run, file.parent, Path("linked")):
        folder.mkdir(parents=True)
    Path("linked/a").symlink_to(file.parent.absolute())
    file.write_text("one")
    config = {"data": {"init_args": {"train": source, "columns": "*", "prompt": "why? " * 100}}}
    run.joinpath("config.yaml").write_text(yaml.safe_dump(config))
    inputs.record_inputs(run)
    assert inputs.changed_inputs(run) == []
    file.write_text("three")
    assert inputs.changed_inputs(run) == [source.replace("linked", "linked/a")]


def test_stored_results_give_the_same_table(tmp_path: Path) -> None:
    personal, common = histories([0.5], [0.4])
    personal.columns["m/clients_std"] = np.array([0.2])
    results = Results({"personal": [personal], "common": [common], "bad": histories([np.nan])}, "m", "max")
    results.write(tmp_path)
    assert Results.read(tmp_path).table() == results.table()


@pytest.mark.parametrize("steps", ["local_steps", "init_args.local_steps"])
def test_a_strategys_name_and_options_combine_in_any_order(steps: str) -> None:
    changes = {"strategy": "fedprox", "strategy.mu": 0.7, f"strategy.{steps}": 3}
    for order in permutations(changes.items()):
        assert nested(dict(order))["strategy"] == {"class_path": "fedprox", "init_args": {"mu": 0.7, "local_steps": 3}}


def warnings_before_runs(base: dict[str, Any], variant: dict[str, Any], **settings: Any) -> str:
    stop = patch("lightning_fed.comparison.comparison.variant_folders", side_effect=InterruptedError)
    with stop, warnings.catch_warnings(record=True) as caught, pytest.raises(InterruptedError):
        warnings.simplefilter("always")
        compare([BASE, json.dumps(base)], {"A": variant}, **settings)
    return " ".join(str(each.message) for each in caught if "'A'" in str(each.message))


@pytest.mark.integration
def test_a_base_that_resumes_a_checkpoint_warns() -> None:
    assert "resume ckpt_path='earlier.ckpt'" in warnings_before_runs({"ckpt_path": "earlier.ckpt"}, {})


@pytest.mark.integration
@pytest.mark.parametrize(
    ("options", "strategy", "grid", "words"),
    [
        ({"evaluate": "consensus"}, "ditto", {}, "evaluate='consensus' instead of 'personal'"),
        ({"mu": 0.1}, "fedavg", {}, "mu=0.1 instead of 0"),
        ({"local_steps": 3}, "FedAvgStrategy", {}, "'local_steps'"),
        ({}, "scaffold", {"trainer.strategy.local_steps": [3]}, "not tuned over ['local_steps']"),
        ({}, {"class_path": "scaffold"}, {"trainer.strategy.local_steps": [3]}, ""),
        ({"local_steps": 3}, "ditto", {}, ""),
        ({"mu": 0.5}, "fedprox", {}, ""),
    ],
)
def test_unexpected_options_of_a_named_strategy_warn(options: Any, strategy: Any, grid: Any, words: str) -> None:
    base = {"trainer": {"strategy": {"init_args": options}}}
    text = warnings_before_runs(base, {"trainer.strategy": strategy}, grid=grid)
    assert words in text and bool(text) == bool(words)
