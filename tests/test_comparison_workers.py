"""The processes of a comparison's runs: their resources, and their isolation although they are forks of one server."""

import json
import os
import signal
import sys
from pathlib import Path
from threading import Event

import pytest
import torch
import yaml

from lightning_fed.comparison import workers
from lightning_fed.comparison.workers import Worker, Workers

MODULE = """
import json, os, sys, time
from pathlib import Path
import torch
from lightning.pytorch.demos.boring_classes import BoringDataModule, BoringModel
from wandb.sdk.data_types._private import MEDIA_TMP

class Reporter(BoringModel):
    def on_fit_start(self):
        seen = {
            "pid": os.getpid(),
            "parent": os.getppid(),
            "inherited": hasattr(torch, "left_by_a_run"),
            "has_folder": os.path.isdir(MEDIA_TMP.name),
            "threads": torch.get_num_threads(),
            "task": os.environ["TASK"],
        }
        torch.left_by_a_run = True
        Path(f"{os.environ['TASK']}-{self.global_rank}.json").write_text(json.dumps(seen))
        if os.environ["TASK"] == "fails":
            raise KeyError("on purpose")
        if os.environ["TASK"] == "hangs":
            time.sleep(300)
"""


@pytest.mark.parametrize(("jobs", "devices", "threads"), [(2, "auto", "8"), (2, 4, "2"), (32, 1, "1")])
def test_runs_share_the_cores(jobs, devices, threads, monkeypatch):
    monkeypatch.delenv("OMP_NUM_THREADS")
    monkeypatch.setattr(torch, "get_num_threads", lambda: 16)
    assert Worker(0, jobs).resources({"devices": devices, "accelerator": "cpu"}) == {"OMP_NUM_THREADS": threads}


@pytest.mark.parametrize(
    ("visible", "trainer", "expected"),
    [
        (None, {"devices": 1}, ["0", "1", "2"]),
        (None, {"devices": "2", "accelerator": "gpu"}, ["0,1", "2,3", "0,1"]),
        ("7, 5,GPU-a,1", {"devices": 1, "accelerator": "cuda"}, ["7", "5", "GPU-a"]),
        (None, {"devices": [1]}, [None] * 3),
        (None, {"devices": "auto"}, [None] * 3),
        (None, {"devices": 1, "accelerator": "cpu"}, [None] * 3),
    ],
)
def test_jobs_take_different_gpus(visible, trainer, expected, monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 4)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible or "")
    assert [Worker(slot, 3).resources(trainer).get("CUDA_VISIBLE_DEVICES") for slot in range(3)] == expected


def test_without_forks_a_run_is_a_new_process(tmp_path, monkeypatch):
    program = tmp_path / "program"
    program.write_text('#!/bin/sh\necho "$@" $OMP_NUM_THREADS\nexit $4\n')
    program.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(program))
    monkeypatch.setattr(workers, "FORKS", False)
    for status in (0, 3):
        succeeded = Worker(0, 1).run(["fit", str(status)], {"OMP_NUM_THREADS": "5"}, tmp_path / "log", Event())
        assert succeeded == (status == 0)
        assert (tmp_path / "log").read_text() == f"-m lightning_fed fit {status} 5\n"


class OnceWritten(Event):
    def is_set(self):
        return Path("hangs-0.json").exists() and Path("hangs-0.json").read_text().endswith("}")


@pytest.mark.integration
@pytest.mark.skipif(not workers.FORKS, reason="runs are forked on Linux only")
def test_runs_are_separate_forks_of_one_server(in_tmp_path):
    Path("reporter.py").write_text(MODULE)
    trainer = {"accelerator": "cpu", "devices": 1, "max_steps": 1, "logger": False, "enable_checkpointing": False}
    config = {"model": "reporter.Reporter", "data": "reporter.BoringDataModule", "trainer": trainer}
    Path("fit.yaml").write_text(yaml.safe_dump(config))

    def run(task, *arguments, threads=1, stop=Event):
        environment = {"TASK": task, "OMP_NUM_THREADS": str(threads)}
        succeeded = worker.run(["fit", "--config", "fit.yaml", *arguments], environment, Path(f"{task}.log"), stop())
        assert Path(f"{task}-0.json").exists(), Path(f"{task}.log").read_text()
        return succeeded, json.loads(Path(f"{task}-0.json").read_text())

    with Workers(1) as pool, pool.take() as worker:
        outcomes = [run("first"), run("fails", threads=2), run("ranks", "--trainer.devices=2")]
        outcomes.append(run("hangs", stop=OnceWritten))
    succeeded, seen = zip(*outcomes)
    assert succeeded == (True, False, True, False) and Path("ranks-1.json").exists()
    assert "on purpose" in Path("fails.log").read_text() and "on purpose" not in Path("first.log").read_text()
    assert len({each["parent"] for each in seen}) == 1 and len({each["pid"] for each in seen}) == 4
    assert [each["threads"] for each in seen] == [1, 2, 1, 1]
    assert all(each["has_folder"] and not each["inherited"] for each in seen)
    with pytest.raises(ProcessLookupError):
        os.kill(seen[0]["parent"], signal.SIGCONT)
