"""Set-up that a step guards with something that clients share, as in ``if self.handle is None``.

Hooks' handles are per client until the joint step ends, so that each of its clients runs the set-up. Other guards, such
as a function or a cache, show only by their effect: the first client changes a value, and no other does.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.combined_values import CombinedValues
from lightning_fed.federation.clients.places import CONTENTS
from lightning_fed.federation.clients.values import equal


def share_handles(own: CombinedValues, name: str, guarded: Collection[str], num_clients: int) -> None:
    """Make the handles in a place common, like their hooks. ``guarded`` was set with them, and without a flag."""
    if name not in own.places:  # the turn was undone, or its owner replaced
        return
    place, initial = own.places[name], own.value_of(None, name)
    values = [value for client in own.clients if not equal(value := own.value_of(client, name), initial)]
    own.remove(name)
    place.put(values[-1] if values else initial)
    if guarded and len(values) < num_clients:
        rank_zero_warn(
            f"Only some clients have set {sorted(each.removesuffix(CONTENTS) for each in guarded)} in the step that "
            f"installed a hook, but all now see {name.removesuffix(CONTENTS)!r}. If a step tests that handle to set "
            "itself up once, the others skip the set-up. Test a bool instead, which is per client."
        )


def warn_of_skipped_setup(own: CombinedValues, found_by: Mapping[int, list[str]]) -> None:
    """``found_by`` has the clients of the first joint step in order, each with the places that it has added."""
    first, *others = found_by
    changed = (key for key in own.places for x in others if not equal(own.value_of(x, key), own.value_of(None, key)))
    of_others = {*map(without_indices, changed)}  # the data may choose an entry, as in counts per class
    names = [name for name in found_by[first] if name in own.places and without_indices(name) not in of_others]
    if names := [name for name in names if not equal(own.value_of(first, name), own.value_of(None, name))]:
        rank_zero_warn(
            f"Only the first client's first step has set {[name.removesuffix(CONTENTS) for name in names[:3]]}, of "
            "which each client has its own. If a layer, function or cache guards this set-up, clients share the guard "
            "and the others have skipped it. Guard it with a bool, or move it to __init__."
        )


def without_indices(name: str) -> str:
    return ".".join(key for key in name.removesuffix(CONTENTS).split(".") if not key.isdigit())
