"""Several algorithms or settings side by side: ``lightning-fed compare``."""

from lightning_fed.comparison.comparison import compare

__all__ = ["compare"]
