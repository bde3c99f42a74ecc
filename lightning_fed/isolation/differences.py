"""Compares a client's records from the fit with those from its own process, and explains a difference."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np

from lightning_fed.isolation.recording import Record
from lightning_fed.module_state.shared_values import MODULE_ATTRIBUTE, Name

NAMED_VALUES = 5
ROUNDING = 1e-5  # relative to the largest entry
Pair = tuple[Record, Record]  # with the other clients, and alone


def distance(pair: Pair) -> float:
    """The largest difference among the sampled entries, relative to the largest of them."""
    together, alone = (np.nan_to_num(record.sample, posinf=0, neginf=0) for record in pair)
    return float(np.abs(together - alone).max() / max(np.abs(together).max(), np.abs(alone).max(), 1e-30))


def first_difference(pairs: Iterable[Pair], tolerance: float) -> Pair | None:
    """The earliest step at which the client differs, and the client with the lowest number among those."""
    unequal = [pair for pair in pairs if pair[0].checksums != pair[1].checksums]
    beyond = [pair for pair in unequal if tolerance == 0 or distance(pair) > tolerance]
    return min(beyond, key=lambda pair: (pair[0].step, pair[0].client), default=None)


def suspects(pairs: Sequence[Pair], files: Iterable[str], step: int) -> list[str]:
    """The values that depend on other clients; preferably those up to ``step``, as later ones may be effects."""
    found: dict[Name, int] = {}
    for together, alone in sorted(pairs, key=lambda pair: pair[0].step):
        for name, checksum in together.values.items():
            if alone.values.get(name, checksum) != checksum:
                found.setdefault(name, together.step)
    # The module's attributes are usually per client, and differ only because the weights do.
    names = [name for name, first in found.items() if first < step or name[0] != MODULE_ATTRIBUTE]
    names = [name for name in names if found[name] <= step] or names
    outermost = [name for name in names if not any(is_inside(name, other) for other in names)]
    outermost.sort(key=lambda name: name[0] == MODULE_ATTRIBUTE)
    return [*(f"{kind} {path}" for kind, path in outermost[:NAMED_VALUES]), *(f"the file {path}" for path in files)]


def is_inside(name: Name, other: Name) -> bool:
    """Whether a value is an entry or an attribute of another."""
    return name[0] == other[0] and name[1].startswith((f"{other[1]}[", f"{other[1]}."))


def explain(pair: Pair, round: int, shared: Sequence[str]) -> str:
    """The message for the first difference."""
    together, alone = pair
    quantity = together.quantity if together.checksums[0] != alone.checksums[0] else "buffers"
    lines = [
        f"Client {together.client} does not train as if it were alone: after step {together.step} of round {round}, "
        f"its {quantity} differ from those in a process without the other clients (relative difference "
        f"{distance(pair):.1e})."
    ]
    if together.minibatch != alone.minibatch:
        lines.append("Its minibatch differs too, so look at the dataset, the collate function and the batch hooks.")
    if shared:
        lines += ["These values depend on the other clients:", *(f"  - {value}" for value in shared)]
        lines.append("Keep what a step changes and reads again in an attribute of the module, which is per client.")
    else:
        lines.append(
            "No shared value was found. Look for state outside the module, and for an unseeded generator such as "
            "np.random.default_rng(). Draw from the global generators of torch, NumPy or Python, which are seeded "
            "per client. A torchmetrics object covers all clients, so the loss must not use its compute()."
        )
    if distance(pair) < ROUNDING:
        lines.append("If a nondeterministic operation explains so small a difference, set tolerance=1e-4.")
    return "\n".join(lines)
