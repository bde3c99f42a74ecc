"""The runs of a comparison in Weights & Biases: their names, and the sweep file."""

from __future__ import annotations

import runpy
import sys
from pathlib import Path

import pytest
import yaml
from documentation import ROOT
from wandb_files import offline_runs, quiet_environment

from lightning_fed.comparison import comparison
from lightning_fed.comparison.configs import config_of_run, read_config
from lightning_fed.comparison.runs import Run
from lightning_fed.comparison.workers import Workers

BASE = str(ROOT / "configs" / "comparison" / "base.yaml")
LOGGER = {"class_path": "WandbLogger", "init_args": {"name": "base", "id": "base", "project": "p", "offline": True}}


def test_tuning_runs_have_different_names() -> None:
    names = [Run("FedAvg", 1000, Path(f"FedAvg/tuning={point}/seed=1000"), {}).name for point in range(2)]
    assert names == ["FedAvg, tuning=0", "FedAvg, tuning=1"]


@pytest.mark.integration
def test_an_agent_trains_a_named_run_that_compare_reuses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    out = tmp_path / "digits"
    folder = out / "FedAvg" / "seed=3"
    config = read_config([BASE], {"trainer.logger": LOGGER, "test_after_fit": False}, "FedAvg")
    run = Run("FedAvg", 3, folder, config_of_run(config, folder, 3, {"rounds": 1}))
    monkeypatch.setattr(comparison, "run_all", lambda *_: [])
    comparison.finish([run], out, Workers(1), "runs", overwrite=False)

    sweep = yaml.safe_load((out / "sweep.yaml").read_text())
    [planned] = sweep["parameters"]["config"]["values"]
    python, flag, module, arguments = sweep["command"]
    assert (python, flag, arguments) == ("python", "-m", "${args}")
    monkeypatch.setattr(sys, "argv", [module, f"--config={planned}"])
    for name, value in quiet_environment(tmp_path).items():
        monkeypatch.setenv(name, value)
    with pytest.raises(SystemExit, match=r"^0$"):
        runpy.run_module(module, run_name="__main__")

    [logged] = offline_runs(out)
    shown = logged.all("run")[0]
    assert (shown.display_name, shown.run_group, shown.job_type) == ("FedAvg, seed 3", "digits", "FedAvg")
    assert logged.id != "base" and sweep["project"] == "p"
    assert logged.config["federation"]["strategy"]["seed"] == 3
    assert "alpha=0.3" in logged.config["federation"]["data"]["partitioner"]
    assert run.is_done and not run.is_other_run()
    (folder / "config.yaml").write_text(yaml.safe_dump(run.config))  # as earlier releases stored it
    assert not run.is_other_run()
