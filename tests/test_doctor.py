"""``lightning-fed doctor`` on CPUs."""

import pytest

from lightning_fed import cli
from lightning_fed.cli.doctor import command
from lightning_fed.cli.doctor.cluster import launched_cluster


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
