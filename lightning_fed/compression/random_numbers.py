"""NumPy's uniform random numbers, computed on the device that uses them.

Torch's generators give different numbers on the CPU and on CUDA, and drawing on the host stalls a GPU. PCG64
(O'Neill 2014), NumPy's default generator, can be evaluated in parallel instead. Its 128-bit state follows
``s <- a s + c``, so after n steps it is ``s + g_n ((a - 1) s + c)`` with ``g_n = 1 + a + ... + a^(n-1)``, and the
table of ``g_n`` does not depend on the seed.

A 128-bit integer is a pair of int64 tensors (high word, low word), whose arithmetic wraps around.
"""

from __future__ import annotations

from functools import lru_cache

import numpy as np
import torch
from torch import Tensor

MULTIPLIER = 0x2360ED051FC65DA44385DF649FCCF645  # a
BLOCK_WORDS = 2**20  # 64-bit outputs computed at a time; the table takes 16 bytes for each
LOW_32 = 2**32 - 1


def uniform(seed: int, count: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """``count`` float32 or float64 numbers in [0, 1), bitwise identical on every device."""
    if device.type != "cpu":
        return parallel_uniform(seed, count, dtype, device)
    # Not torch.Generator, which takes twice the time and only the lower 32 bits of the seed on a CPU.
    exact = np.float64 if dtype == torch.float64 else np.float32
    return torch.from_numpy(np.random.Generator(np.random.PCG64(seed)).random(count, dtype=exact))


def parallel_uniform(seed: int, count: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """The numbers of :func:`uniform` from elementwise tensor operations, without any transfer from the host."""
    bits, integer = (53, torch.int64) if dtype == torch.float64 else (24, torch.int32)
    words = random_words(seed, count, integer, device)
    numbers = words.view(dtype)
    for source, block in zip(words.split(2 * BLOCK_WORDS), numbers.split(2 * BLOCK_WORDS)):
        block.copy_(_top_bits(source, bits))
    return numbers.mul_(2.0**-bits)


def random_words(seed: int, count: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """The generator's first ``count`` outputs of 32 or 64 bits, as int32 or int64."""
    generator = np.random.PCG64(seed)
    words = torch.empty(-(-count * dtype.itemsize // 8), dtype=torch.int64, device=device)
    for block in words.split(BLOCK_WORDS):
        block.copy_(_next_words(generator, len(block), device))
    return words.view(dtype)[:count]


def _next_words(generator: np.random.PCG64, count: int, device: torch.device) -> Tensor:
    """The next ``count`` 64-bit outputs; advances the generator past them."""
    state, increment = generator.state["state"]["state"], generator.state["state"]["inc"]
    generator.advance(count)
    high, low = _geometric_sums((count - 1).bit_length(), device)
    high, low = _multiply_add(high[:count], low[:count], (MULTIPLIER - 1) * state + increment, state)
    folded, rotation = high ^ low, _top_bits(high, 6)
    # Rotate right. `>>` copies the sign into the vacated bits; the exclusive or cancels these copies.
    return (folded >> rotation) ^ ((folded ^ (folded >> 63)) << 1 << (63 - rotation))


@lru_cache(maxsize=32)
def _geometric_sums(doublings: int, device: torch.device) -> tuple[Tensor, Tensor]:
    """``g_1`` to ``g_n`` for ``n = 2 ** doublings``, from ``g_(m+k) = a^m g_k + g_m``."""
    low = torch.ones(1, dtype=torch.int64, device=device)
    high, power, last = torch.zeros_like(low), MULTIPLIER, 1
    for _ in range(doublings):
        next_high, next_low = _multiply_add(high, low, power, last)
        high, low = torch.cat([high, next_high]), torch.cat([low, next_low])
        power, last = power**2 % 2**128, (power + 1) * last % 2**128
    return high, low


def _multiply_add(high: Tensor, low: Tensor, factor: int, addend: int) -> tuple[Tensor, Tensor]:
    """``x * factor + addend`` modulo 2^128. The carry out of the low word is computed from 32-bit digits."""
    x0, x1, f0, f1 = low & LOW_32, _top_bits(low, 32), factor & LOW_32, factor >> 32 & LOW_32
    first = x0 * f0 + (addend & LOW_32)
    second = x1 * f0 + _top_bits(first, 32) + (addend >> 32 & LOW_32)
    third = x0 * f1 + (second & LOW_32)
    carry = x1 * f1 + _top_bits(second, 32) + _top_bits(third, 32)
    high = high * _int64(factor) + low * _int64(factor >> 64) + _int64(addend >> 64) + carry
    return high, low * _int64(factor) + _int64(addend)


def _top_bits(words: Tensor, bits: int) -> Tensor:
    return (words >> (8 * words.element_size() - bits)) & (2**bits - 1)


def _int64(number: int) -> int:
    """The lowest 64 bits as a signed integer."""
    return (number + 2**63) % 2**64 - 2**63
