"""``lightning-fed doctor`` on GPUs."""

import contextlib
import io

import pytest
from gpu.processes import run_gpu_ranks

from lightning_fed.cli.doctor.command import main

pytestmark = pytest.mark.gpu


def doctor():
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(output):
        assert main(["--megabytes", "1", "--verbose"]) == 0, output.getvalue()
    return output.getvalue()


def test_two_ranks_of_torchrun():
    first, second = run_gpu_ranks(2, doctor)
    assert first.count("ok, largest difference") == 8 and "ok, largest difference" not in second
    assert all(words in first for words in ("nccl", "cuda:1", "rank 0 <-> 1", "all checks passed"))
