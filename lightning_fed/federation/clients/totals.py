"""Warns when the total that an integer holds after the fit may not be what the user wants."""

from __future__ import annotations

from torch import nn

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.places import Place


def warn_of_total(place: Place, total: float, assigned: float | None) -> None:
    """``assigned`` is the value that all clients have, unless they differ or every step has increased it."""
    if getattr(type(place.owner), "get_extra_state", None) not in (None, nn.Module.get_extra_state):
        rank_zero_warn(
            f"After the fit, {place.name!r} is the total over all clients. get_extra_state may save it, and "
            "each client of a new fit starts from it. Count steps in an integer buffer instead."
        )
    elif assigned is not None:
        rank_zero_warn(
            f"After the fit, {place.name!r} is {total}, because integers are added up like counts, although every "
            f"client has {assigned}. If it is a size or a setting, keep it in an integer buffer or set it in a hook."
        )
