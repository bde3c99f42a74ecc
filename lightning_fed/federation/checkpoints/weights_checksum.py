"""The checksum of the weights in a checkpoint."""

from collections.abc import Mapping
from typing import Any

from lightning_fed.federation.clients.stacked_states import is_plain_tensor
from lightning_fed.module_state.checksums import crc32

WEIGHTS_CHECKSUM = "weights_checksum"  # in the federation header


def weights_checksum(weights: Mapping[str, Any]) -> int:
    """CRC-32 of the values of a ``state_dict``, which tells whether they were edited after saving."""
    tensors = filter(is_plain_tensor, weights.values())
    return crc32(tensor for tensor in tensors if tensor.numel() and not tensor.is_quantized and not tensor.is_meta)
