"""How many clients train in one step: a given number, the fastest on this machine, or one that a rule chooses."""

from __future__ import annotations

import time
from itertools import pairwise
from statistics import median
from typing import Literal

import torch
from torch.utils._pytree import tree_leaves

from lightning_fed._lightning import rank_zero_info, rank_zero_warn
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.federation.steps.vectorizable import SMALL_MODEL

CANDIDATES = (1, 8, 32, 128)
# Joint steps for each candidate, the first of which warms up and is not counted.
JOINT_STEPS_TO_MEASURE = 4
MARGIN = 0.9  # of the sequential time, which a candidate must reach: a smaller gain may be noise
# The largest group of "heuristic": in clients, and in elements of all their minibatches, which bounds its memory.
HEURISTIC_CLIENTS, HEURISTIC_ELEMENTS = 32, 2**17


class ClientsPerStep:
    """The number of clients that the next joint step trains together.

    With ``"auto"`` the first joint steps of a fit try some numbers in turn; the fastest stays. The numbers give the
    same model up to rounding, so which one wins does not matter to it beyond that.

    Args:
        setting: ``clients_per_step`` of the strategy.
        device: which does the work.

    Attributes:
        selected: the result of the timing, in this fit or in the one that it resumes.
    """

    def __init__(self, setting: int | Literal["auto", "heuristic"], device: torch.device) -> None:
        self.device = device
        self._setting = setting
        self.is_decided = setting != "auto"
        self._number = 1 if isinstance(setting, str) else setting
        self._seconds: dict[int, list[float]] = {}
        self._begin = 0.0
        self.selected: int | None = None

    def resume(self, selected: int | None) -> None:
        """Skip the timing if an earlier fit has finished it."""
        if selected is not None and not self.is_decided:
            self.is_decided, self._number, self.selected = True, selected, selected

    def begin(self, num_parts: int) -> int:
        """How many clients the joint step that begins now should train together.

        Args:
            num_parts: how many clients take part in it.
        """
        if not self.is_decided:
            candidates = [1, *(number for smaller, number in pairwise(CANDIDATES) if smaller < num_parts)]
            self._number = min(candidates, key=lambda number: len(self._seconds.get(number, ())))
            self._begin = self._now()
        return self._number

    def end(self, num_parts: int) -> None:
        """The joint step is over. Decides when every candidate has been measured."""
        if self.is_decided or num_parts < 2:
            return
        self._seconds.setdefault(self._number, []).append((self._now() - self._begin) / num_parts)
        if all(len(seconds) >= JOINT_STEPS_TO_MEASURE for seconds in self._seconds.values()) and len(self._seconds) > 1:
            self._decide()

    def give_up(self, why: str, *, warns: bool = False) -> None:
        """Train clients one by one from now on."""
        self.is_decided, self._number = True, 1
        self.selected = None if self.selected is None else 1
        setting = f'"{self._setting}"' if isinstance(self._setting, str) else self._setting
        say = rank_zero_warn if warns else rank_zero_info
        say(f"clients_per_step={setting} trains clients one by one: {why.rstrip('.')}.")

    def _decide(self) -> None:
        taken = {number: 1e3 * median(seconds[1:]) for number, seconds in self._seconds.items()}
        fastest = min(taken, key=taken.__getitem__)
        self.is_decided, self._number = True, fastest if taken[fastest] <= MARGIN * taken[1] else 1
        self.selected = self._number
        rank_zero_info(
            f'clients_per_step="auto" selected {self._number}. Milliseconds per local step and client: '
            + ", ".join(f"{number}: {milliseconds:.3g}" for number, milliseconds in sorted(taken.items()))
            + "."
        )

    def _now(self) -> float:
        if self.device.type == "cuda":
            torch.cuda.synchronize(self.device)
        return time.perf_counter()


class HeuristicClientsPerStep(ClientsPerStep):
    """Chooses from the sizes of the model and the minibatch, so that every run makes the same choice."""

    def __init__(self, local: LocalStep) -> None:
        super().__init__("heuristic", local.device)
        self._local = local
        is_small = sum(map(torch.numel, local.module.parameters())) <= SMALL_MODEL
        # The hooks of a user's algorithm may assume that there is one client.
        is_built_in = type(local.federation.algorithm).__module__.startswith("lightning_fed.")
        self._number = HEURISTIC_CLIENTS if is_small and is_built_in and local.federation.local_privacy is None else 1

    def begin(self, num_parts: int) -> int:
        joint = self._local.joint
        if joint is None or min(num_parts, self._number) < 2:
            return 1
        batches = [part.batch for part in joint.parts] if joint.stacked is None else joint.stacked
        elements = sum(map(torch.numel, filter(torch.is_tensor, tree_leaves(batches))))
        return max(1, min(self._number, HEURISTIC_ELEMENTS * num_parts // max(elements, 1)))


def clients_per_step_for(local: LocalStep) -> ClientsPerStep:
    setting = local.federation.policy.clients_per_step
    return HeuristicClientsPerStep(local) if setting == "heuristic" else ClientsPerStep(setting, local.device)
