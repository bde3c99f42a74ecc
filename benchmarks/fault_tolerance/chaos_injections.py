"""What happens to a run: a signal, a full disk, a damaged file, a lost link; and what must follow.

An injection gets a :class:`~chaos_case.Case`, or an :class:`~chaos_elastic.Elastic`.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path

from benchmarks.fault_tolerance.chaos_case import (
    POLL_SECONDS,
    TOO_LATE,
    Broken,
    Case,
    Handled,
    all_ended_well,
    errors,
    outcome_of,
)
from benchmarks.fault_tolerance.chaos_disk import SmallDisk, fill_disk, spoil
from benchmarks.fault_tolerance.chaos_elastic import (
    cut_link,
    fill_disk_of_elastic,
    kill_elastic,
    kill_store,
    lose_one_way,
    lose_some,
    part_network,
    stop_elastic,
    turn_clock,
)
from benchmarks.fault_tolerance.chaos_ranks import Hang, Ranks
from benchmarks.fault_tolerance.chaos_run import TIMEOUT

# Past the time-out: up to 5 s for ranks that may have failed at one place, and the end of the process.
SECONDS_PAST_TIMEOUT = 15.0
# A process group whose first rank is gone before the others have found it is looked for twice.
SECONDS_TO_MEET = 2 * TIMEOUT


def is_root() -> bool:
    """Whether the system lets us mount a disk and make network namespaces."""
    may_try = os.geteuid() == 0 and shutil.which("ip") is not None
    return may_try and subprocess.run(["unshare", "--net", "--mount", "true"], capture_output=True).returncode == 0


NEEDS: dict[str, Callable[[], bool]] = {
    "root": is_root,
    "nft (package nftables)": lambda: shutil.which("nft") is not None,
    "a C compiler": lambda: shutil.which("cc") is not None,
}
NETWORK = ("root", "nft (package nftables)")


# ------------------------------------------------------------------------------------------------------------- signals


def kill(case: Case) -> Handled:
    """SIGKILL to one of the ranks, or to all."""
    before = len(case.waits)
    ends = case.kill()
    if ends is None:
        return TOO_LATE, None
    survived = any(end.error for end in ends.values())
    if case.waits[before] > SECONDS_TO_MEET + SECONDS_PAST_TIMEOUT:
        raise Hang(f"the other rank has ended {case.waits[before]:.0f} s after the kill")
    return "the other rank ended with an error" * survived or "resumed", None


def stop(case: Case) -> Handled:
    """SIGSTOP, some seconds, SIGCONT: a slow rank."""
    victim, seconds = case.draw.randrange(case.run.ranks), case.draw.uniform(0.5, 3)

    def act(ranks: Ranks) -> None:
        ranks.send(victim, signal.SIGSTOP)
        time.sleep(seconds)
        ranks.send(victim, signal.SIGCONT)

    ends, acted = case.interrupt(act)
    return "waited for" if acted else TOO_LATE, outcome_of(ends)


def freeze(case: Case) -> Handled:
    """SIGSTOP for longer than the time-out: the other rank must give up."""
    victim = case.draw.randrange(case.run.ranks)

    def act(ranks: Ranks) -> None:
        ranks.send(victim, signal.SIGSTOP)
        deadline = time.monotonic() + SECONDS_TO_MEET + SECONDS_PAST_TIMEOUT
        while ranks.are_running and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
        late = ranks.are_running
        ranks.send(victim, signal.SIGCONT)
        if late:
            raise Hang(f"the other rank waits for longer than {SECONDS_TO_MEET:.0f} s")

    ends, _ = case.interrupt(act)
    if all_ended_well(ends):
        return TOO_LATE, outcome_of(ends)
    return "the other rank gave up after the time-out", None


def terminate(case: Case) -> Handled:
    """SIGTERM to one of the ranks."""
    victim = case.draw.randrange(case.run.ranks)
    ends, _ = case.interrupt(lambda ranks: ranks.send(victim, signal.SIGTERM))
    if all_ended_well(ends):
        return TOO_LATE, outcome_of(ends)
    if ends[victim].died:
        return "ended before its training began", None
    if not all("SIGTERMException" in end.error for end in ends.values()):
        raise Broken(f"SIGTERM to rank {victim}: {errors(ends)}")
    return "saved and ended", None


# --------------------------------------------------------------------------------------------------------------- all


@dataclass(frozen=True)
class Injection:
    """One kind of event.

    Attributes:
        happen: lets it happen.
        weight: how often, against the others.
        fewest_ranks: on which it means something.
        elastic: of a federation whose ranks may die.
        needs: of the machine, by names in ``NEEDS``.
    """

    happen: Callable[..., Handled]
    weight: float = 1.0
    fewest_ranks: int = 1
    elastic: bool = False
    needs: tuple[str, ...] = ()

    def surroundings(self, folder: Path) -> AbstractContextManager[None]:
        """What must be there before the run is."""
        return SmallDisk(folder) if self.happen in (fill_disk, fill_disk_of_elastic) else nullcontext()

    @property
    def missing(self) -> list[str]:
        """What it needs and this machine lacks."""
        return [name for name in self.needs if not NEEDS[name]()]


INJECTIONS = {
    "SIGKILL": Injection(kill, 2.0),
    "SIGSTOP, 0.5 - 3 s": Injection(stop),
    "SIGSTOP, past the time-out": Injection(freeze, 0.3, fewest_ranks=2),
    "SIGTERM": Injection(terminate, 1.5),
    "full disk": Injection(fill_disk, 1.5, needs=("root",)),
    "damaged checkpoint": Injection(spoil, 2.0),
    "elastic: SIGKILL": Injection(kill_elastic, elastic=True),
    "elastic: SIGSTOP": Injection(stop_elastic, 0.7, elastic=True),
    "elastic: lost link": Injection(cut_link, elastic=True, needs=NETWORK),
    "elastic: parted network": Injection(part_network, elastic=True, needs=NETWORK),
    "elastic: one-way loss": Injection(lose_one_way, elastic=True, needs=NETWORK),
    "elastic: 30 % packet loss": Injection(lose_some, 0.5, elastic=True, needs=NETWORK),
    "elastic: full disk": Injection(fill_disk_of_elastic, elastic=True, needs=("root",)),
    "elastic: store killed": Injection(kill_store, elastic=True),
    "elastic: clocks jump by a day": Injection(turn_clock, 0.5, elastic=True, needs=("a C compiler",)),
}
