"""How many ranks each site has. The launcher reads this without importing torch."""

from __future__ import annotations


def parse_sites(text: str) -> tuple[int, ...]:
    """The number of ranks of each site, from a text such as ``"1,1,2"``.

    Raises:
        ValueError: if it is no such list.
    """
    parts = [part.strip() for part in text.split(",")]
    if not all(part.isdecimal() and int(part) for part in parts):
        raise ValueError(f"{text!r} must list the number of ranks of each site, such as 1,1,2.")
    return tuple(map(int, parts))
