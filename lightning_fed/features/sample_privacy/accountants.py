"""The privacy accountants of all clients. They follow the public round plan, so every rank has the same ones.

Shapes: N = clients.
"""

from __future__ import annotations

import math
import warnings
from functools import cache
from typing import Any

import numpy as np

# For each client, its steps by the number of steps in a pass, which is the inverse of the sampling rate.
History = tuple[tuple[int, int], ...]
MIN_NOISE, MAX_NOISE = 1e-2, 1e4  # the range in which a noise multiplier is searched


class Accountants:
    """Gives the results of Opacus's ``RDPAccountant`` for each client, but analyzes each sampling rate only once."""

    def __init__(self, noise_multiplier: float | None, delta: float) -> None:
        self._given_noise, self.delta = noise_multiplier, delta
        self.reset(0)

    def reset(self, num_clients: int) -> None:
        """Begin with no steps."""
        self._num_clients, self.noise_multiplier = num_clients, self._given_noise
        self._steps: dict[int, np.ndarray] = {}

    def add(self, per_pass_N: np.ndarray, steps_N: np.ndarray) -> None:
        """Count steps with the sampling rates ``1 / per_pass``."""
        self._steps = self._with(per_pass_N, steps_N)

    def total_steps(self) -> int:
        """Of all clients together."""
        return sum(int(row.sum()) for row in self._steps.values())

    def _with(self, per_pass_N: np.ndarray, steps_N: np.ndarray) -> dict[int, np.ndarray]:
        counts = set(per_pass_N.tolist())
        return self._steps | {count: self._steps.get(count, 0) + steps_N * (per_pass_N == count) for count in counts}

    def epsilons(self, after: tuple[np.ndarray, np.ndarray] | None = None) -> np.ndarray:
        """Each client's epsilon ``[N]``, now or ``after`` an :meth:`add` with these arguments."""
        steps = sorted((self._steps if after is None else self._with(*after)).items())
        histories = [tuple((count, int(row[k])) for count, row in steps if row[k]) for k in range(self._num_clients)]
        cases = [(history, self.noise_of(client)) for client, history in enumerate(histories)]
        found = {case: epsilon_of(*case, self.delta) if case[1] else 0.0 for case in set(cases)}
        return np.array([found[case] for case in cases])

    def noise_of(self, client: int) -> float | None:
        """A client's noise multiplier; None until it is chosen, which precedes the client's first step."""
        return self.noise_multiplier

    def calibrate(self, target: float, per_pass_N: np.ndarray, steps_N: np.ndarray) -> None:
        """Choose the least noise, within 0.2 %, with which these steps keep every client's epsilon within a target."""
        plans = [(count, int(steps_N[per_pass_N == count].max())) for count in sorted(set(per_pass_N.tolist()))]
        noise = MIN_NOISE
        for plan in sorted(plans, key=lambda plan: -plan[1] / plan[0] ** 2):  # the first one usually decides
            noise = least_noise(plan, target, self.delta, noise)
        self.noise_multiplier = noise

    def state(self) -> dict[str, Any]:
        """As plain values."""
        chosen = {"noise_multiplier": self.noise_multiplier} if self._given_noise is None else {}
        return {str(count): steps.tolist() for count, steps in self._steps.items()} | chosen

    def state_of(self, clients: range) -> dict[str, Any]:
        """The steps of some clients, for :meth:`merge`."""
        steps = {str(count): row[clients].tolist() for count, row in self._steps.items() if row[clients].any()}
        return {"steps": steps, "noise_multiplier": self.noise_multiplier}

    def merge(self, clients: range, state: dict[str, Any]) -> int:
        """Raise the counts of some clients to those of another record; returns the steps that this adds."""
        self.noise_multiplier, added = self.noise_multiplier or state["noise_multiplier"], 0
        for count, steps in state["steps"].items():
            row = self._steps.setdefault(int(count), np.zeros(self._num_clients, dtype=np.int64))
            missing = np.maximum(steps - row[clients], 0)
            row[clients] += missing
            added += int(missing.sum())
        return added

    def load_state(self, state: dict[str, Any]) -> None:
        """Inverse of :meth:`state`."""
        state = dict(state)
        self.noise_multiplier = state.pop("noise_multiplier", self._given_noise)
        self._steps = {int(count): np.array(steps, dtype=np.int64) for count, steps in state.items()}


class PerClientAccountants(Accountants):
    """Each client has its own noise multiplier.

    Attributes:
        noises: ``[N]``; 0 until it is chosen, which is also what a checkpoint gives a site that joins later.
    """

    def reset(self, num_clients: int) -> None:
        super().reset(num_clients)
        self.noises = np.zeros(num_clients)

    def noise_of(self, client: int) -> float | None:
        return float(self.noises[client]) or None

    def calibrate(self, target: float, per_pass_N: np.ndarray, steps_N: np.ndarray) -> None:
        """Choose the noise of the clients that have steps to take, and no noise yet."""
        for client in np.flatnonzero((self.noises == 0) & (steps_N > 0)):
            self.noises[client] = least_noise((int(per_pass_N[client]), int(steps_N[client])), target, self.delta)

    def state(self) -> dict[str, Any]:
        return super().state() | {"noises": self.noises.tolist()}

    def state_of(self, clients: range) -> dict[str, Any]:
        return super().state_of(clients) | {"noises": self.noises[clients].tolist()}

    def merge(self, clients: range, state: dict[str, Any]) -> int:
        for client, noise in zip(clients, state["noises"]):  # if two records differ, the smaller noise bounds both
            self.noises[client] = min(filter(None, (noise, self.noises[client])), default=0.0)
        return super().merge(clients, state)

    def load_state(self, state: dict[str, Any]) -> None:
        state = dict(state)
        self.noises = np.array(state.pop("noises"), dtype=float)
        super().load_state(state)


@cache
def least_noise(plan: tuple[int, int], target: float, delta: float, low: float = MIN_NOISE) -> float:
    """The least noise from ``low`` on, within 0.2 %, that keeps one entry of a history within a target epsilon."""
    if not plan[1] or epsilon_of((plan,), low, delta) <= target:
        return low
    noise = MAX_NOISE
    while noise > 1.002 * low:
        middle = float(f"{min(math.sqrt(low * noise), max(2 * low, 1)):.5g}")
        low, noise = (low, middle) if epsilon_of((plan,), middle, delta) <= target else (middle, noise)
    if noise == MAX_NOISE:
        raise ValueError(f"target_epsilon={target} cannot be reached in {plan[1]} steps. Raise it, or delta.")
    return noise


def epsilon_of(history: History, noise_multiplier: float | None, delta: float) -> float:
    """The epsilon of one client."""
    from opacus.accountants import RDPAccountant
    from opacus.accountants.analysis.rdp import get_privacy_spent

    if not history:
        return 0.0
    rdp = sum(steps * rdp_of_step(1 / count, noise_multiplier) for count, steps in history)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Optimal order is the")  # the bound holds, but is not the tightest
        return float(get_privacy_spent(orders=RDPAccountant.DEFAULT_ALPHAS, rdp=rdp, delta=delta)[0])


@cache
def rdp_of_step(rate: float, noise_multiplier: float) -> np.ndarray:
    """The Renyi divergences of one step, at Opacus's default orders."""
    from opacus.accountants import RDPAccountant
    from opacus.accountants.analysis.rdp import compute_rdp

    orders = RDPAccountant.DEFAULT_ALPHAS
    return np.asarray(compute_rdp(q=rate, noise_multiplier=noise_multiplier, steps=1, orders=orders))


def least_epsilon(delta: float) -> float:
    """What the accountant reports for one step with the most noise."""
    return epsilon_of(((1, 1),), MAX_NOISE, delta)
