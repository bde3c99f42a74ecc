"""Several algorithms or settings side by side: ``lightning-fed compare``."""

from lightning_fed.comparison.comparison import compare
from lightning_fed.compat.api import imports as _deprecated

__all__ = ["compare"]

_deprecated.install()
