"""Random numbers that cannot be derived from the federation's seed, for differential privacy."""

from __future__ import annotations

import hashlib
import secrets
import struct

import numpy as np
import torch

from lightning_fed.federation.plan.randomness import Stream

SECRET_BYTES = 32
# In the state of torch's CPU generator, as 64-bit words: a header, the Mersenne Twister's words, cached normals.
TWISTER, STATE_BYTES = slice(3, 3 + 624), 5056


class Secret:
    """What privacy noise and private sampling are drawn from.

    Args:
        key: 32 bytes.
    """

    def __init__(self, key: bytes) -> None:
        self.key = key

    @classmethod
    def draw(cls, seed: int | None) -> Secret:
        """A fresh secret from the operating system, or the one of a seed."""
        if seed is None:
            return cls(secrets.token_bytes(SECRET_BYTES))
        return cls(hashlib.blake2b(str(seed).encode(), digest_size=SECRET_BYTES).digest())

    def _digest(self, stream: Stream, *key: int) -> bytes:
        return hashlib.blake2b(struct.pack(f"<{len(key) + 1}q", stream, *key), key=self.key, digest_size=16).digest()

    def seed(self, stream: Stream) -> int:
        """A replacement for the federation's seed, which reveals nothing about the other streams."""
        return int.from_bytes(self._digest(stream)[:8], "little") >> 1

    def generator(self, stream: Stream, *key: int) -> np.random.Generator:
        """A NumPy generator with a key of 128 bits."""
        return np.random.Generator(np.random.Philox(key=int.from_bytes(self._digest(stream, *key), "little")))

    def torch_generator(self, stream: Stream, *key: int) -> torch.Generator:
        """A CPU generator whose whole state is secret; ``manual_seed`` would choose one of only 2^32 states."""
        generator = torch.Generator()
        state = generator.get_state()
        if len(state) != STATE_BYTES:
            raise RuntimeError("This release of torch has an unknown generator state. Install an earlier release.")
        words = hashlib.shake_256(self._digest(stream, *key)).digest(4 * (TWISTER.stop - TWISTER.start))
        state.numpy().view(np.uint64)[TWISTER] = np.frombuffer(words, dtype="<u4")
        return generator.set_state(state)

    def cuda_generator(self, device: torch.device, stream: Stream, *key: int) -> torch.Generator:
        """A GPU's Philox generator. Its seed has only 64 bits, so 61 bits of its counter are secret too."""
        seed, counter = struct.unpack("<2Q", self._digest(stream, *key))
        generator = torch.Generator(device).manual_seed(seed)
        generator.set_offset(4 * (counter >> 3))  # torch requires a multiple of 4
        return generator

    def noise(self, round: int, size: int) -> np.ndarray:
        """N(0, 1) for a round, float64 ``[size]``."""
        return self.generator(Stream.PRIVACY, round).standard_normal(size)
