"""The parallel PCG64 that GPUs use, against NumPy's sequential one."""

import numpy as np
import pytest
import torch

from lightning_fed.compression import Layer, RandK, random_numbers
from lightning_fed.compression.rand_k import parallel_subsets


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_parallel_uniform_is_bitwise_identical_to_numpy(dtype, monkeypatch):
    monkeypatch.setattr(random_numbers, "BLOCK_WORDS", 1024)
    for seed in (0, 1, 2**63 + 12345):
        for count in (0, 1, 2, 3, 1024, 2049, 10_001):
            drawn = random_numbers.parallel_uniform(seed, count, getattr(torch, dtype), torch.device("cpu"))
            np.testing.assert_array_equal(drawn.numpy(), np.random.default_rng(seed).random(count, dtype=dtype))


@pytest.mark.parametrize("ratio", [0.03, 0.3, 0.5, 0.8, 1.0])
def test_parallel_subsets_are_those_of_the_host(ratio):
    sizes = [7, 1, 1_000_003, 0, 2, 1024, 333]  # NumPy rejects one word in 4,500 for the largest
    layers = [Layer(str(size), torch.Size([size])) for size in sizes]
    compressor = RandK(ratio, "layer").bind(layers, torch.empty(1, sum(sizes)))
    message = torch.zeros(compressor.message_bytes, dtype=torch.uint8)
    for seed in (0, 1, 2**63 - 1):
        drawn = parallel_subsets(seed, list(zip(sizes, compressor.kept)), torch.device("cpu"))
        assert torch.equal(drawn, compressor.unpack(message, seed).indices)
