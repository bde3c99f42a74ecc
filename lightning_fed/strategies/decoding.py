"""Checks that all ranks unpack a compressed message to the same vector."""

from __future__ import annotations

import warnings

import numpy as np
import torch

from lightning_fed.compression import Compressor, LowRank, RandK
from lightning_fed.compression.compressor import join
from lightning_fed.federation.exchange.compressed_channel import CompressedChannel
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.launch.agreement import find_difference
from lightning_fed.federation.module.initial_model import digest_of

# The compressors whose receivers compute a part of the vector themselves.
PROBLEMS: dict[type[Compressor], str] = {
    RandK: "Ranks draw different indices for one RandK message, so training is wrong. Install the same NumPy version "
    "on all ranks, or use TopK.",
    LowRank: "Ranks round the product of LowRank's factors differently, so their copies of a model drift apart. Use "
    "the same processor type and torch version on all ranks, or another compressor.",
}


def compare_decoding(federation: Federation, channel: CompressedChannel) -> None:
    """Warn if ranks unpack a test message differently; a collective call."""
    if federation.bank.unfrozen:  # the rows have grown, which ranks do at different times
        return
    for kind, problem in PROBLEMS.items():
        if isinstance(channel.parts[0].compressor, kind) and federation.ranks.world_size > 1:
            checksums = [decoded_checksum(part.compressor) for part in channel.parts]
            if difference := find_difference(federation, "decoding", {"test messages with the checksums": checksums}):
                warnings.warn(f"{problem} {difference}", stacklevel=1)


def decoded_checksum(compressor: Compressor) -> str:
    """Of the vector in a fixed message, which consists of floating-point numbers."""
    numbers = (np.arange(compressor.message_bytes // compressor.dtype.itemsize) % 251 - 125) / 127
    message = join(torch.from_numpy(numbers).to(compressor.dtype).unsqueeze(0))[0]
    return digest_of(*vars(compressor.unpack(message.to(compressor.device), 0)).values())
