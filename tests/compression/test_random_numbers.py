"""The parallel PCG64 that GPUs use, against NumPy's sequential one."""

import numpy as np
import pytest
import torch

from lightning_fed.compression import random_numbers


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_parallel_uniform_is_bitwise_identical_to_numpy(dtype, monkeypatch):
    monkeypatch.setattr(random_numbers, "BLOCK_WORDS", 1024)
    for seed in (0, 1, 2**63 + 12345):
        for count in (0, 1, 2, 3, 1024, 2049, 10_001):
            drawn = random_numbers.parallel_uniform(seed, count, getattr(torch, dtype), torch.device("cpu"))
            np.testing.assert_array_equal(drawn.numpy(), np.random.default_rng(seed).random(count, dtype=dtype))
