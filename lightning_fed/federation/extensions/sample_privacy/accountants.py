"""The privacy accountants of all clients. They follow the public round plan, so every rank has the same ones.

Shapes: N = clients.
"""

from __future__ import annotations

import warnings
from functools import cache
from typing import Any

import numpy as np

# For each client, its steps by the number of minibatches in a pass, which is the inverse of the sampling rate.
History = tuple[tuple[int, int], ...]


class Accountants:
    """Gives the results of Opacus's ``RDPAccountant`` for each client, but analyzes each sampling rate only once."""

    def __init__(self, noise_multiplier: float, delta: float) -> None:
        self.noise_multiplier, self.delta = noise_multiplier, delta
        self.reset(0)

    def reset(self, num_clients: int) -> None:
        """Begin with no steps."""
        self._num_clients = num_clients
        self._steps: dict[int, np.ndarray] = {}

    def add(self, per_pass_N: np.ndarray, steps_N: np.ndarray) -> None:
        """Count steps with the sampling rates ``1 / per_pass``."""
        self._steps = self._with(per_pass_N, steps_N)

    def _with(self, per_pass_N: np.ndarray, steps_N: np.ndarray) -> dict[int, np.ndarray]:
        counts = set(per_pass_N.tolist())
        return self._steps | {count: self._steps.get(count, 0) + steps_N * (per_pass_N == count) for count in counts}

    def epsilons(self, after: tuple[np.ndarray, np.ndarray] | None = None) -> np.ndarray:
        """Each client's epsilon ``[N]``, now or ``after`` an :meth:`add` with these arguments."""
        steps = sorted((self._steps if after is None else self._with(*after)).items())
        histories = [tuple((count, int(row[k])) for count, row in steps if row[k]) for k in range(self._num_clients)]
        found = {history: self._epsilon(history) for history in set(histories)}
        return np.array([found[history] for history in histories])

    def _epsilon(self, history: History) -> float:
        from opacus.accountants import RDPAccountant
        from opacus.accountants.analysis.rdp import get_privacy_spent

        if not history:
            return 0.0
        rdp = sum(steps * rdp_of_step(1 / count, self.noise_multiplier) for count, steps in history)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Optimal order is the")  # the bound holds, but is not the tightest
            return float(get_privacy_spent(orders=RDPAccountant.DEFAULT_ALPHAS, rdp=rdp, delta=self.delta)[0])

    def state(self) -> dict[str, Any]:
        """As plain values."""
        return {str(count): steps.tolist() for count, steps in self._steps.items()}

    def load_state(self, state: dict[str, Any]) -> None:
        """Inverse of :meth:`state`."""
        self._steps = {int(count): np.array(steps, dtype=np.int64) for count, steps in state.items()}


@cache
def rdp_of_step(rate: float, noise_multiplier: float) -> np.ndarray:
    """The Renyi divergences of one step, at Opacus's default orders."""
    from opacus.accountants import RDPAccountant
    from opacus.accountants.analysis.rdp import compute_rdp

    orders = RDPAccountant.DEFAULT_ALPHAS
    return np.asarray(compute_rdp(q=rate, noise_multiplier=noise_multiplier, steps=1, orders=orders))
