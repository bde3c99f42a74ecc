"""Compares the records of two forked processes, narrows down the cause of a difference, and explains it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

import numpy as np

from lightning_fed.isolation.recording import Record
from lightning_fed.isolation.sandbox import Result

ROUNDING = 1e-5  # relative to the largest entry
TRIED_SINGLY = 12  # candidates for a cause
MAX_TRIALS = 60  # of sets of candidates, each in a forked process
Pair = tuple[Record, Record]  # with the other clients, and without them


@dataclass
class Outcome:
    """The result of comparing one part of the fit.

    Attributes:
        problem: the error message, if clients depend on each other.
        obstacle: why nothing can be said, as a sentence.
        has_stalled: the obstacle is a timeout.
        records: of the steps that were found equal.
        unchanged_samples: why the other clients' samples were left as they are, as a sentence.
    """

    problem: str | None = None
    obstacle: str | None = None
    has_stalled: bool = False
    records: list[Record] = field(default_factory=list)
    unchanged_samples: str | None = None


def records_of(result: Result) -> list[Record]:
    return [record for message in result.messages if isinstance(message, list) for record in message]


def report_of[T](result: Result, kind: type[T]) -> T:
    """The last message of a type; an empty one if there is none."""
    return next((message for message in reversed(result.messages) if isinstance(message, kind)), kind())


def pairs_of(together: Result, alone: Result) -> list[Pair]:
    """The steps that both processes have recorded."""
    theirs = {(record.client, record.step): record for record in records_of(alone)}
    return [(record, theirs[key]) for record in records_of(together) if (key := (record.client, record.step)) in theirs]


def distance(pair: Pair) -> float:
    """The largest difference among the sampled entries, relative to the largest that differs or else their median."""
    together, alone = (np.nan_to_num(record.sample, posinf=0, neginf=0) for record in pair)
    if together.shape != alone.shape:
        return float("inf")
    sizes = np.maximum(np.abs(together), np.abs(alone))  # a large constant, such as a mask, must not hide a difference
    return float(np.abs(together - alone).max() / sizes[together != alone].max(initial=max(np.median(sizes), 1e-30)))


def differences(pairs: Iterable[Pair], tolerance: float) -> list[Pair]:
    """The steps that differ, by step and then by client."""
    unequal = [pair for pair in pairs if pair[0].checksums != pair[1].checksums]
    beyond = [pair for pair in unequal if tolerance == 0 or distance(pair) > tolerance]
    return sorted(beyond, key=lambda pair: (pair[0].step, pair[0].client))


def agree(one: Result, other: Result, tolerance: float) -> bool:
    """Whether both processes have finished, with equal records."""
    return one.failure is None and other.failure is None and not differences(pairs_of(one, other), tolerance)


def smallest[T](candidates: Sequence[T], explains: Callable[[Sequence[T]], bool]) -> list[T]:
    """Candidates that explain a difference, of which none can be left out; empty if no such set is found."""
    for candidate in candidates[:TRIED_SINGLY]:
        if explains([candidate]):
            return [candidate]
    kept, trials = [*candidates], 0
    if len(kept) < 2 or not explains(kept):
        return []
    # Values that belong together, such as the keys and the entries of a cache, can only be left out together.
    sizes = [len(kept) >> shift for shift in range(1, len(kept).bit_length() - 2)]
    for size in (*sizes, 3, 2, 1):
        start = 0
        while start + size <= len(kept) and size < len(kept):
            if (trials := trials + 1) > MAX_TRIALS:
                return []
            if explains(rest := kept[:start] + kept[start + size :]):
                kept = rest
            else:
                start += size if size > 3 else 1
    return kept


def explain(pair: Pair, causes: Sequence[str], advice: str, *, through: str = "") -> str:
    """The message for the first difference.

    Args:
        pair: that differs.
        causes: the values that were shown to cause it.
        advice: the last sentence.
        through: the code that passes them on, if it is not a local step.
    """
    together, alone = pair
    quantity = together.quantity if together.checksums[0] != alone.checksums[0] else "buffers"
    lines = [
        f"Client {together.client} does not train as if it were alone: after step {together.step} of round "
        f"{together.round}, its {quantity} differ from those in a process without the other clients (relative "
        f"difference {distance(pair):.1e})."
    ]
    if together.minibatch != alone.minibatch:
        lines.append("Its minibatch differs too, so look at the dataset, the collate function and the batch hooks.")
    if causes:
        lines += [f"It depends on the other clients through{through}:", *(f"  - {cause}" for cause in causes)]
    lines.append(advice)
    if 0 < distance(pair) < ROUNDING:
        lines.append("If a nondeterministic operation explains so small a difference, set tolerance=1e-4.")
    return "\n".join(lines)
