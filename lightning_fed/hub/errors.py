"""The errors of a connection to the hub."""

from __future__ import annotations

from importlib.util import find_spec


class HubError(ConnectionError, RuntimeError):
    """The hub is unreachable or full, or the connection is closed."""


class HubRefused(HubError):
    """The hub and this site do not accept each other, so trying again cannot help."""


def require_extra() -> None:
    """Raise ImportError unless the packages of the extra ``hub`` are installed."""
    if not (find_spec("nats") and find_spec("cryptography")):
        raise ImportError("A hub needs nats-py and cryptography. Install them with `pip install 'lightning_fed[hub]'`.")
