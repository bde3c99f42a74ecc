"""A checksum changes with any change, wherever the numbers lie in memory."""

from __future__ import annotations

import pytest
import torch

from lightning_fed.module_state import checksums

CHANGES = {
    "one number": lambda numbers: numbers[..., -1].add_(1e-3 if numbers.is_floating_point() else 1),
    "the first": lambda numbers: numbers[..., 0].mul_(2),
    "two change places": lambda numbers: numbers.copy_(numbers.roll(1, dims=-1)),
    "halves change places": lambda numbers: numbers.copy_(numbers.roll(numbers.shape[-1] // 2, dims=-1)),
}


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64, torch.int64])
@pytest.mark.parametrize("size", [2, 7, 1021, 8192, 10_001])
@pytest.mark.parametrize("offset", [0, 1, 3])
@pytest.mark.parametrize("short", [0, checksums.SHORT])
def test_any_change_is_seen(
    dtype: torch.dtype, size: int, offset: int, short: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checksums, "SHORT", short)
    memory = (1000 * torch.rand(3, size + 5, generator=torch.Generator().manual_seed(0))).to(dtype)
    for numbers in (memory[0, offset : offset + size], memory[:, offset : offset + size]):
        for name, change in CHANGES.items():
            before, checksum = numbers.clone(), checksums.Checksum([numbers, numbers[..., :0]])
            assert not checksum.has_changed()
            change(numbers)
            assert checksum.has_changed() == (not torch.equal(numbers, before)), name
