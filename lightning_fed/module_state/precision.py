"""The precision in which models of half precision are combined."""

import torch


def state_dtype(rows: torch.Tensor) -> torch.dtype:
    """At least float32, for sums and running state. In bfloat16 small terms vanish, and three thirds are 1.002."""
    return torch.promote_types(rows.dtype, torch.float32)
