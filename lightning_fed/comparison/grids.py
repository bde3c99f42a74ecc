"""The settings that are tried for a variant."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

MAX_GRID_POINTS = 10_000

Setting = tuple[str, ...]


def variant_grid(common: Mapping[str, Any], own: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """The variant's own grid, and the settings of the common one that the variant does not set."""
    taken = [*settings_in(changes), *map(setting_of, own)]

    def is_taken(setting: Setting) -> bool:
        return any(each == setting[: len(each)] or each == (*setting, "class_path") for each in taken)

    return {**{key: values for key, values in common.items() if key in own or not is_taken(setting_of(key))}, **own}


def at_point(changes: Mapping[str, Any], point: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """A variant's changes at a grid point, in order of precedence: the common grid, its values, its own grid."""
    common = {key: value for key, value in point.items() if key not in own}
    return {**common, **changes, **{key: point[key] for key in own}}


def setting_of(key: object) -> Setting:
    """A dotted key without ``init_args``, which is optional."""
    return tuple(part for part in str(key).split(".") if part != "init_args")


def settings_in(changes: Mapping[str, Any], parent: Setting = ()) -> Iterator[Setting]:
    for key, value in changes.items():
        setting = (*parent, *setting_of(key))
        yield from settings_in(value, setting) if isinstance(value, Mapping) else [setting]


def grid_points(grid: Mapping[str, Sequence[Any]]) -> list[dict[str, Any]]:
    """All combinations; one without a change if there is no grid.

    Raises:
        ValueError: if a setting has no list of values, or there are too many combinations.
    """
    for name, values in grid.items():
        if isinstance(values, (str, Mapping)) or not hasattr(values, "__len__"):
            raise ValueError(f"grid: {name!r} needs a list of values, such as [{values!r}].")
        if not len(values):
            raise ValueError(f"grid: {name!r} has no values: give it some, or leave it out.")
    if (count := math.prod(map(len, grid.values()))) > MAX_GRID_POINTS:
        raise ValueError(f"grid has {count:,} points, and the limit is {MAX_GRID_POINTS:,}: use fewer values.")
    return [dict(zip(grid, values)) for values in itertools.product(*grid.values())]
