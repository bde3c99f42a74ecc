"""Option compatibility: each option declares the constraints that it requires and those that it violates.

Options need no knowledge of each other. ``robust=Krum(1)`` requires uniform client weights, so it conflicts with
``weighting="samples"`` and with any new option that violates this constraint. docs/reference/compatibility.md lists all
constraints.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from itertools import permutations
from typing import Any, Protocol, runtime_checkable

# What settings may rely on, as the end of "requires ...". An algorithm of your own may add to it.
PROMISES = {
    "uniform_weights": "uniform client weights",
    "own_data_only": "updates that depend only on their client's data",
    "one_update": "one update per client and round with no carried-over state",
    "uniform_cohorts": "uniformly sampled cohorts of a fixed size",
    "known_rounds": "a data-independent number of rounds",
    "all_ranks_live": "all ranks to stay alive",
    "full_participation": "full participation",
    "simulated_rounds": "simulated rounds",
    "one_step": "one local step and one message per round",
    "own_steps": "local gradient steps",
    "own_row": "a local model at the aggregator",
    "whole_rows": "full models as messages",
    "rows_as_they_are": "lossless messages",
    "contraction": "a contractive compressor",
    "proximal_step": "a proximal step",
    "whole_models": "whole models on one rank",
    "one_sum": "that only one sum of the updates is read",
}
# What only one setting may do, as the end of "both ...", and the way out.
ROLES = {"clip updates": "remove max_update_norm, because privacy has its own `clip`"}


@dataclass(frozen=True)
class OptionConstraints:
    """The constraints of one option.

    Attributes:
        says: the setting as the user has written it, ``"weighting='samples'"``; an algorithm itself by its name.
        needs: required constraints, each with the reason.
        breaks: violated constraints, each with the fix, in which ``{it}`` stands for the conflicting option.
        role: a task that at most one option may perform.

    Raises:
        ValueError: if a constraint or role is unknown.
    """

    says: str
    needs: Mapping[str, str] = field(default_factory=dict)
    breaks: Mapping[str, str] = field(default_factory=dict)
    role: str = ""

    def __post_init__(self) -> None:
        unknown = {*self.needs, *self.breaks} - PROMISES.keys() | {self.role} - {"", *ROLES}
        if unknown:
            raise ValueError(
                f"{self.says} uses the unknown constraints or roles {sorted(unknown)}. Add them to PROMISES or ROLES."
            )


@runtime_checkable
class HasMember(Protocol):
    """An object that users pass for a setting (a robust rule, an attack, a compressor), and that speaks for itself."""

    def member(self) -> OptionConstraints:
        """What it needs of the other settings, and what it breaks."""


# Settings that several algorithms have, in the form that `members_of` reads.
SETTINGS = (
    OptionConstraints("weighting", breaks={"uniform_weights": "set weighting='uniform'"}),
    OptionConstraints("rounds_per_epoch='pass'", breaks={"known_rounds": "set a number of rounds"}),
    OptionConstraints(
        "participation", breaks={"full_participation": "use full participation (participation=None, no cohort_size)"}
    ),
    OptionConstraints(
        "on_peer_loss='drop'",
        breaks={"all_ranks_live": "use on_peer_loss='raise'", "simulated_rounds": "leave out {it}"},
    ),
    OptionConstraints(
        "max_update_norm",
        needs={"own_steps": "it clips the resulting update", "whole_models": "it takes their norm"},
        role="clip updates",
    ),
    OptionConstraints("shard_client=True", breaks={"whole_models": "set shard_client=False, or leave out {it}"}),
    OptionConstraints(
        "secure_aggregation=True",
        needs={
            "all_ranks_live": "repeating a sum without a site would reveal its update",
            "one_sum": "anything more can reveal a site's update",
        },
    ),
    OptionConstraints("on_nonfinite='drop'", breaks={"one_sum": "use on_nonfinite='raise'"}),
)


def members_of(table: Iterable[OptionConstraints] = SETTINGS, /, **settings: Any) -> list[OptionConstraints]:
    """The members that stand for settings; a setting of which nothing is known has none.

    Args:
        table: plain settings. One that says ``"name=value"`` stands for this value, one that says ``"name"`` for all
            others but None.
        **settings: their values.
    """
    known = {member.says: member for member in table}
    found = []
    for name, value in settings.items():
        says = f"{name}={shown(value)}"
        if isinstance(value, HasMember):
            found.append(value.member())
        elif says in known:
            found.append(known[says])
        elif value is not None and name in known:
            found.append(replace(known[name], says=says))
    return found


def check_constraints(members: Iterable[OptionConstraints]) -> None:
    """Reject settings that do not go together.

    Raises:
        ValueError: naming the first two that do not, and the fix.
    """
    for one, other in permutations(members, 2):
        for promise, why in one.needs.items():
            if promise in other.breaks:
                way_out = other.breaks[promise].format(it=one.says.partition("=")[0])
                raise ValueError(f"{one.says} requires {PROMISES[promise]} ({why}), but got {other.says}: {way_out}.")
        if one.role and one.role == other.role:
            raise ValueError(f"{one.says} and {other.says} both {one.role}: {ROLES[one.role]}.")


def without_own_row(algorithm: str) -> OptionConstraints:
    """The member of an algorithm in which rows are combined by somebody who has none: a server, an aggregator."""
    instead = "use it with GossipStrategy, or CoordinateMedian, TrimmedMean, GeometricMedian or Krum here"
    return OptionConstraints(algorithm, breaks={"own_row": instead})


def with_cohorts_of_phases(algorithm: str) -> OptionConstraints:
    """The member of an algorithm that says itself who trains in the phases of a round."""
    breaks = {"uniform_cohorts": "leave out {it}", "full_participation": "leave out {it}"}
    return OptionConstraints(f"{algorithm}.cohort_of_phase", breaks=breaks)


def shown(value: Any) -> str:
    """A value as a message shows it: functions, classes and objects without a ``repr`` of their own by name."""
    text = repr(value)
    return getattr(value, "__name__", type(value).__name__) if text.startswith("<") else text
