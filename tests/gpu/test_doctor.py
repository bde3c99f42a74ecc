"""``lightning-fed doctor`` on GPUs."""

import contextlib
import io
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import pytest
import torch
from gpu.processes import run_gpu_ranks

from lightning_fed import FedAvgStrategy, SampleLevelPrivacy
from lightning_fed.cli.doctor import performance
from lightning_fed.cli.doctor.cluster import Cluster, launched_cluster
from lightning_fed.cli.doctor.command import main
from lightning_fed.cli.doctor.full import CHECKS
from lightning_fed.cli.doctor.workload import Workload, mlp

pytestmark = pytest.mark.gpu


def doctor():
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(output):
        assert main(["--megabytes", "1", "--verbose"]) == 0, output.getvalue()
    return output.getvalue()


def test_two_ranks_of_torchrun():
    first, second = run_gpu_ranks(2, doctor)
    assert first.count("ok, largest difference") == 8 and "ok, largest difference" not in second
    assert all(words in first for words in ("nccl", "cuda:1", "rank 0 <-> 1", "all checks passed"))


GPU = Cluster(accelerator="cuda")
# The emulation cannot compile, and W&B does not depend on the device.
ELSEWHERE = ["compiled module", "CUDA graphs", "W&B resume"]


@pytest.fixture
def small(monkeypatch):
    monkeypatch.setattr(performance, "resnet_workload", partial(Workload, network=partial(mlp, 128, 4)))


@pytest.mark.parametrize("name", [name for name, check in CHECKS.items() if check.ranks == 1 and name not in ELSEWHERE])
def test_full_check_passes(name, small):
    assert CHECKS[name].run(GPU)


def test_an_undocumented_copy_fails_the_memory_check(small, monkeypatch):
    def wasteful(**options):
        kept.append(torch.zeros(2 * 4 * 128**2, device="cuda"))
        return FedAvgStrategy(**options)

    kept = []
    monkeypatch.setitem(Workload.federated.__kwdefaults__, "kind", wasteful)
    with pytest.raises(AssertionError, match="documented: 9"):
        performance.check_memory(GPU)


def test_noise_from_the_host_fails_the_upload_check():
    assert performance.compare_uploads(GPU, {"mu": 0.1}, {})
    seeded = SampleLevelPrivacy(clip=1.0, noise_multiplier=1.0, delta=1e-3, secret_seed=0)
    with pytest.raises(AssertionError, match=r"7\.0 model copies uploaded; control: 1\.0"):
        performance.compare_uploads(GPU, {"sample_privacy": seeded}, {})


def check_two_ranks():
    cluster = replace(launched_cluster(), accelerator="cuda", backend="nccl")
    findings = {name: check.run(cluster) for name, check in CHECKS.items() if check.ranks == 2}
    through_the_gpu = patch("lightning_fed.features.sharding.shards.Sharding.on_host", lambda self: self)
    with through_the_gpu, pytest.raises(AssertionError, match="saving takes"):
        CHECKS["sharded saving"].run(cluster)
    return findings


def test_full_checks_of_two_ranks():
    for findings in run_gpu_ranks(2, check_two_ranks):
        assert "plain loop: 16" in findings["sharded bf16-mixed"]
