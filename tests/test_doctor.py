"""``lightning-fed doctor`` on CPUs."""

import os
import signal
import threading
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import pytest
import torch
from ranks import run_ranks

from lightning_fed import cli
from lightning_fed.cli.doctor import command, full, performance
from lightning_fed.cli.doctor.cluster import Cluster, launched_cluster
from lightning_fed.cli.doctor.full import CHECKS, HardwareCheck
from lightning_fed.cli.doctor.workload import Unavailable, Workload, require, verify

ENGINE = "lightning_fed.federation"


def doctor(*arguments):
    with pytest.raises(SystemExit) as ended:
        cli.main(["doctor", "--accelerator", "cpu", *map(str, arguments)])
    return ended.value.code


@pytest.mark.integration
def test_it_starts_its_own_ranks_and_leaves_no_files(capfd, tmp_path):
    assert doctor("--devices", 2, "--megabytes", 1, "--dir", tmp_path) == 0
    output = capfd.readouterr().out
    assert output.count("ok, largest difference") == 8
    assert all(words in output for words in ("torch:", "gloo", "rank 0 <-> 1", "all checks passed"))
    assert not list(tmp_path.iterdir())


def test_a_wrong_result_fails_with_its_cause(monkeypatch, capsys):
    monkeypatch.setattr(command, "resumed_fit", lambda *arguments: command.fit(*arguments[:3], epochs=1))
    assert doctor() == 1
    error = capsys.readouterr().err
    assert "FAILED: FedAvg resume on rank 0" in error and "differ from the uninterrupted run" in error


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--accelerator gpu --devices 999", "999 GPU(s) needed"),
        ("--devices 0", "devices=0"),
        ("--dir missing", "not a directory"),
        ("--report report.md", "Add --full"),
        ("--full --report missing/report.md", "Cannot write missing/report.md"),
    ],
)
def test_bad_arguments(arguments, message, capsys):
    assert doctor(*arguments.split()) == 2
    assert message in capsys.readouterr().err


def test_slurm_ranks_are_used_only_under_srun(monkeypatch):
    for name, value in {"NNODES": "2", "NTASKS": "8", "PROCID": "5", "JOB_NAME": "check"}.items():
        monkeypatch.setenv(f"SLURM_{name}", value)
    assert launched_cluster() is None
    monkeypatch.setenv("SLURM_STEP_ID", "0")
    cluster = launched_cluster()
    assert (cluster.devices, cluster.num_nodes, cluster.rank) == (4, 2, 5)
    assert doctor("--full") == 2


@pytest.fixture
def small(monkeypatch):
    """A tiny network in place of ResNet-18, and compilation without a C++ compiler."""
    monkeypatch.setattr(performance, "resnet_workload", partial(Workload, lr=0.5))
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend="eager"))


DEFECTS = {
    "alignment": (f"{ENGINE}.clients.rows.Rows.align", lambda self: None),
    "replaced storage": (f"{ENGINE}.clients.rows.Rows.has_replaced_storage", lambda self: False),
    "W&B resume": (f"{ENGINE}.wandb_logging.identity.RunIdentity._stored", lambda *_: None),
    "skipped layers": (f"{ENGINE}.steps.backward.average_over_replicas", lambda *_: None),
    "sharded bf16-mixed": ("lightning_fed.features.sharding.shards.FreeAutocastCopies", nullcontext),
    "sharded timeout": (
        "lightning_fed.cli.doctor.cluster.Cluster.strategy",
        lambda self, *args, make=Cluster.strategy, **options: make(replace(self, timeout=99), *args, **options),
    ),
}
NO_AVERAGING = f"{ENGINE}.exchange.exchange.Exchange.average", lambda self, rows, *_, **__: rows[0].clone()


def pass_then_fail(name):
    run = partial(CHECKS[name].run, launched_cluster() or Cluster())
    assert run()
    findings = "relative error|modulo 16|resumed as|different weights|16 blocks stay whole|waits 99 s"
    with patch(*DEFECTS.get(name, NO_AVERAGING)), pytest.raises(AssertionError, match=findings):
        run()


@pytest.mark.integration
@pytest.mark.parametrize("name", [name for name, check in CHECKS.items() if not check.needs_gpu])
def test_a_check_passes_and_detects_a_defect(name, small):
    if CHECKS[name].ranks == 1:
        pass_then_fail(name)
    else:
        run_ranks(2, pass_then_fail, name)


def test_a_missing_compiler_skips_the_check():
    with patch("torch.compile", side_effect=RuntimeError("no compiler")), pytest.raises(Unavailable, match="no comp"):
        CHECKS["compiled module"].run(Cluster())


def crash(cluster):
    os.kill(os.getpid(), signal.SIGKILL)


def hang_or_fail(cluster):
    verify(cluster.rank == 0, "wrong | result")
    threading.Event().wait()


def skip(cluster):
    require(False, "needs a library")


@pytest.mark.integration
def test_full_continues_after_failures_and_writes_one_report(monkeypatch, in_tmp_path, tmp_path):
    checks = {"crash": HardwareCheck(crash), "wrong": HardwareCheck(hang_or_fail, 2), "absent": HardwareCheck(skip)}
    checks |= {"wide": HardwareCheck(crash, 3), "half": CHECKS["16-mixed"], "last": CHECKS["skipped layers"]}
    monkeypatch.setattr(full, "CHECKS", checks)
    monkeypatch.setattr(full, "start_method", lambda cluster: "forkserver")
    assert doctor("--full", "--devices", 2, "--megabytes", 1) == 1
    (report,) = tmp_path.iterdir()
    for words in (
        "torch:",
        "Of 7 checks, 2 passed, 2 failed and 3 were skipped.",
        "rank 0 <-> 1",
        "| crash | FAILED | process 0 terminated with signal SIGKILL |",
        r"| wrong | FAILED | AssertionError: wrong \| result |",
        "in hang_or_fail",
        "| absent | skipped | needs a library |",
        "| wide | skipped | needs --devices 3 or more |",
        "| half | skipped | needs a GPU |",
        "| last | ok |",
    ):
        assert words in report.read_text()


@pytest.mark.integration
def test_a_hanging_check_is_ended_with_its_stack(monkeypatch):
    monkeypatch.setattr(full, "start_method", lambda cluster: "forkserver")
    status, finding, log = full.run_isolated(HardwareCheck(hang_or_fail), Cluster(timeout=0.01))
    assert status == "FAILED" and "timed out" in finding and "in run_rank" in log
