"""How much each contributor counts at a server: what a rule is, and the two plain ones."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from inspect import signature
from typing import Any, ClassVar, Protocol

import numpy as np
import torch

from lightning_fed.constraints import OptionConstraints
from lightning_fed.federation.federation import Federation


class ComparesUpdates(Protocol):
    """The strategy of a rule that sets ``looks_at_updates``."""

    def products_of_updates(self) -> np.ndarray: ...


class ClientWeights(ABC):
    """A function of the contributors of a round, equal on every rank.

    Attributes:
        are_uniform: everybody counts the same.
        are_shares: the numbers are brought to a sum of 1. If not, the server's model moves by ``sum_k w_k (y_k - x)``.
        needs_plain_steps: they are right for local steps of SGD without momentum only.
        allows_momentum: they account for momentum all the same.
        remembers: how many numbers of each client the rule keeps in :attr:`history`.
        history: float64 ``[remembers, N]``, 0 at first, equal on every rank, and in checkpoints.
        present: what :meth:`weigh` has found in the present round.
        needs: what a rule needs of the other settings, each with the reason; see :mod:`lightning_fed.constraints`.
    """

    are_uniform: ClassVar[bool] = False
    are_shares: ClassVar[bool] = True
    needs_plain_steps: ClassVar[bool] = False
    allows_momentum: ClassVar[bool] = False
    remembers: ClassVar[int] = 0
    history: np.ndarray = np.empty((0, 0))
    present: np.ndarray = np.empty(0)
    needs: ClassVar[Mapping[str, str]] = {"all_ranks_live": "all ranks must compute the same weights"}
    looks_at_updates: ClassVar[bool] = False  # it reads single updates, which secure aggregation hides

    def begin_round(self, federation: Federation) -> None:
        """Weigh anew, when clients have contributed."""
        self.present = np.empty(0)
        self.check_data(federation)

    def check_data(self, federation: Federation) -> None:
        """Refuse training data that the rule cannot weigh; called before the first local step of each round."""

    def weigh(self, federation: Federation) -> np.ndarray:
        """The numbers of all clients, float64 ``[N]``, 0 for who does not contribute; the same all round.

        Raises:
            ValueError: if the rule has given numbers that are no weights.
        """
        if len(self.present):
            return self.present
        contributors, weights = federation.contributors, np.zeros(federation.num_clients)
        if self.history.shape[1] == 0:
            self.history = np.zeros((self.remembers, len(weights)))
        weights[contributors] = self.of(contributors, federation)
        if len(contributors) and not (np.isfinite(weights).all() and (weights >= 0).all() and weights.any()):
            raise ValueError(
                f"weighting={self!r} gives the clients {contributors[:10].tolist()} of round {federation.round} the "
                f"weights {weights[contributors[:10]].tolist()}, but they must be finite, not negative, and not all 0: "
                "set another rule, or other settings of this one."
            )
        self.present = weights
        return weights

    @abstractmethod
    def of(self, contributors: np.ndarray, federation: Federation) -> Sequence[float] | np.ndarray:
        """Numbers in proportion to the weights, not negative and not all 0; called once a round, on every rank.

        Args:
            contributors: sorted, int64.
            federation: what else is known of them: ``shards``, ``steps_of``, ``turns``; and ``federation.algorithm`` is
                the strategy, which knows ``labels_of(client)`` and ``products_of_updates()``.
        """

    def look_back(self, federation: Federation) -> None:
        """What a rule wants to know of the server's new model, while clients still have theirs; on every rank."""

    def state(self) -> dict[str, Any]:
        """What the rule remembers from round to round, as tensors and plain values, for checkpoints."""
        return {"history": torch.from_numpy(self.history), "present": torch.from_numpy(self.present)}

    def load_state(self, state: dict[str, Any]) -> None:
        """Inverse of :meth:`state`."""
        self.history, self.present = state["history"].numpy(), state["present"].numpy()

    def member(self) -> OptionConstraints:
        """What the rule needs of the other settings, and what it breaks."""
        breaks = {"uniform_weights": "set weighting='uniform'"}
        if self.looks_at_updates:
            breaks["one_sum"] = "set weighting='samples'"
        return OptionConstraints(f"weighting={self!r}", self.needs, breaks)

    def __repr__(self) -> str:
        settings = {name: getattr(self, name) for name in signature(type(self)).parameters if hasattr(self, name)}
        return f"{type(self).__name__}({', '.join(f'{name}={value!r}' for name, value in settings.items())})"


class BySamples(ClientWeights):
    """In proportion to the clients' numbers of samples."""

    needs: ClassVar[Mapping[str, str]] = {}

    def of(self, contributors: np.ndarray, federation: Federation) -> np.ndarray:
        return np.array([len(federation.shards[client]) for client in contributors], dtype=np.float64)


class Uniform(ClientWeights):
    """Every contributor counts once."""

    are_uniform = True

    def of(self, contributors: np.ndarray, federation: Federation) -> np.ndarray:
        return np.ones(len(contributors))


def weights_named(weighting: str | ClientWeights) -> ClientWeights:
    """The rule of a setting that may be a name.

    Raises:
        ValueError: for another name.
    """
    if isinstance(weighting, ClientWeights):
        return weighting
    named = {"samples": BySamples, "uniform": Uniform}
    if weighting not in named:
        raise ValueError(f"weighting={weighting!r} is not one of {tuple(named)} or a ClientWeights instance.")
    return named[weighting]()
