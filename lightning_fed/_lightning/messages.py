"""Who shows this package's warnings and messages: rank zero, and the first rank of every site."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import wraps
from typing import Any

# Set by the sites' feature when they connect. Until then, the variables of `lightning-fed launch` decide.
is_first_of_site: bool | None = None


def also_at_sites(on_rank_zero: Any, rank_zero_only: Any) -> Callable[..., None]:
    """Extend one of Lightning's ``rank_zero_*`` functions, with the same depth of the stack."""

    @wraps(on_rank_zero)
    def show(*args: Any, **kwargs: Any) -> None:
        is_launched = "LIGHTNING_FED_SITES" in os.environ and os.environ.get("LOCAL_RANK") == "0"
        if rank_zero_only.rank == 0 or (is_launched if is_first_of_site is None else is_first_of_site):
            on_rank_zero.__wrapped__(*args, **kwargs)

    return show
