"""What a server makes of the messages of a round: their mean, a robust combination, or a private mean.

Shapes: N = clients, C = clients on this rank that have rows, L = numbers in a message.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.aggregation.robust import RobustMix
from lightning_fed.compression import Layer
from lightning_fed.federation.exchange.update_clipping import UpdateClipping, norm_of_difference
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.randomness import Stream
from lightning_fed.federation.privacy_options import SpentByModule
from lightning_fed.privacy import SECRET_BYTES, Secret, SecretSample, UserLevelPrivacy, _History


class Aggregation(ABC):
    """Many messages become one; a collective call that counts what the contributors send."""

    @abstractmethod
    def of(self, messages: Tensor, start: Tensor, weights: np.ndarray, federation: Federation) -> Tensor:
        """``[L]``, the same bits on every rank.

        Args:
            messages: of this rank's clients, ``[C, L]``.
            start: what a client would send that has not moved, ``[L]``.
            weights: ``[N]``, 0 for who does not contribute; of sum 1, but for fault tolerance.
            federation: whose messages.
        """

    def state(self) -> dict[str, Any]:
        """What a resumed run needs, as plain values."""
        return {}

    def load_state(self, state: dict[str, Any]) -> None:
        """Inverse of :meth:`state`."""


class WeightedMean(Aggregation):
    """``sum_k p_k m_k``."""

    def of(self, messages: Tensor, start: Tensor, weights: np.ndarray, federation: Federation) -> Tensor:
        mean = federation.exchange.upload_mean(messages, weights, start.dtype)
        return start if federation.exchange.has_lost_cohort else mean


class RobustMean(Aggregation):
    """What a robust rule makes of the m_k. Centered clipping starts from the previous aggregated update."""

    def __init__(self, rule: RobustMix) -> None:
        self.rule = rule
        self._updates: dict[str, Tensor] = {}  # by message length, since an algorithm may send several kinds

    def of(self, messages: Tensor, start: Tensor, weights: np.ndarray, federation: Federation) -> Tensor:
        from lightning_fed.aggregation.centered_clipping import CenteredClipping
        from lightning_fed.federation.exchange import robust_mixing as mixing  # a plain fit needs none of it

        exchange = federation.exchange
        if not isinstance(self.rule, CenteredClipping):
            return mixing.robust_average(self.rule, messages, weights, exchange, (federation.seed, federation.round))
        members, kind = np.flatnonzero(weights), str(len(start))
        self.rule.check(len(members), mixing.SAMPLE_MORE)
        mixing.count_upload(messages, members, exchange)
        center = start + self._updates[kind].to(start) if kind in self._updates else start
        result = mixing.step_from_center(center, self.rule.coefficients, messages, members, exchange)
        self._updates[kind] = result - start
        return result

    def state(self) -> dict[str, Any]:
        return dict(self._updates)

    def load_state(self, state: dict[str, Any]) -> None:
        self._updates = dict(state)


@dataclass
class EarlierFits:
    """The private rounds that a module was trained for before the current fit's round 0, which count toward epsilon."""

    module: nn.Module | None = None
    rounds: int = 0
    totals: SpentByModule = field(default_factory=SpentByModule)  # of the earlier modules
    history: _History = field(default_factory=dict)  # with the current fit's rounds
    histories: SpentByModule = field(default_factory=SpentByModule)

    def switch_to(self, module: nn.Module, current_round: int) -> None:
        """Add the current fit's rounds to its module's total, and continue from the total of ``module``."""
        if self.module is not None:
            self.totals[self.module], self.histories[self.module] = self.rounds + current_round, self.history
        self.module, self.rounds, self.history = module, self.totals.get(module, 0), self.histories.get(module, {})

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(vars(EarlierFits()) | state)  # earlier releases have pickled fewer fields
        self.totals = SpentByModule({module: rounds for module, rounds in self.totals.items() if module is not None})


class PrivateMean(Aggregation):
    """``x + Delta``, ``Delta = 1/S (sum_k clip(x_k - x) + N(0, (z C)^2))`` (McMahan et al. 2018).

    S counts the clients that were dropped too: their updates are zero. Under Poisson sampling it is the expected size.

    Args:
        privacy: z and C.
        federation: whose cohorts are drawn from the secret too.
        cohort_size: S.
        earlier: of the module; checkpoints save and restore it.

    Attributes:
        clip: C of the next aggregation. It may be set to any value that depends only on earlier results.
    """

    def __init__(
        self, privacy: UserLevelPrivacy, federation: Federation, cohort_size: int, earlier: EarlierFits | None = None
    ) -> None:
        self.privacy, self.cohort_size = privacy, cohort_size
        self._federation, self._earlier = federation, earlier or EarlierFits()
        self.clip, self._first_kind = privacy.clip, self._kind()
        self._uploads: dict[int, int] = {}  # the latest round that had any, and their number
        secret = Secret.draw(privacy.secret_seed)
        if self._earlier.rounds:  # a `secret_seed` must not repeat the noise of an earlier fit
            secret = Secret(secret.generator(Stream.PRIVACY, 0, self._earlier.rounds).bytes(SECRET_BYTES))
        self._keep_secret(federation.ranks.gather_plain(secret.key.hex())[0])

    def _kind(self, uploads: int = 1) -> tuple[float, int, int]:
        """What decides the cost of a round. The k uploads of one cohort are a Gaussian mechanism with z / sqrt(k)."""
        multiplier = float(self.privacy.noise_multiplier / uploads**0.5)
        return multiplier, int(self.cohort_size), int(self._federation.num_clients)

    def _spend(self, size: int) -> np.ndarray:
        """Account for an upload, and return its own N(0, 1) ``[size]``."""
        round, history = self._federation.round, self._earlier.history
        before = self._uploads.get(round, 0)
        self._uploads = {round: before + 1}
        history[self._kind(before + 1)] = history.get(self._kind(before + 1), 0) + 1
        if not before:
            return self._secret.noise(round, size)
        history[self._kind(before)] -= 1
        rank_zero_warn(
            "The strategy uploads several times per round, so the planned epsilon and epsilon(rounds) are too low. "
            "Read epsilon() after the fit, or pass all messages to one upload."
        )
        return self._secret.generator(Stream.PRIVACY, round, -before).standard_normal(size)

    def _keep_secret(self, key: str) -> None:
        """Draw noise and cohorts from this secret from now on."""
        self._secret = Secret(bytes.fromhex(key))
        if isinstance(self._federation.participation, SecretSample):
            self._federation.participation.secret = self._secret
        self._federation.set_cohorts()

    def of(self, messages: Tensor, start: Tensor, weights: np.ndarray, federation: Federation) -> Tensor:
        privacy, clip, size = self.privacy, self.clip, self.cohort_size
        noise, multiplier = self._spend(len(start) + 1), privacy.noise_multiplier
        origin, mine = start.to(messages.dtype), [messages[slot] for slot in federation.contributing_slots]
        if (adaptive := privacy.adaptive_clipping) is not None:
            multiplier, count_noise = adaptive.split(multiplier, size)
            bits = sum((norm_of_difference(message, origin) <= clip) - 0.5 for message in mine)
            count = float(federation.exchange.sum(torch.tensor([bits], dtype=torch.float64)))
            federation.exchange.sent_bytes += weights > 0  # the bit travels with the update
            self.clip = adaptive.next_clip(clip, count + count_noise * float(noise[-1]), size)
        rest = Layer("further messages", start[sum(layer.size for layer in federation.layers) :].shape)
        clipping = UpdateClipping(clip, privacy.clipping, [*federation.layers, rest]) if clip else None
        for message in mine:
            if clipping is None:
                message.copy_(origin)
            else:
                clipping.clip_(message, origin)
        x, equal = start.to(messages.device, torch.float64), (weights > 0) / size
        delta = federation.exchange.upload_mean(messages, equal, torch.float64) - equal.sum() * x
        return x + (delta + multiplier * clip / size * torch.from_numpy(noise[:-1]).to(x))

    @property
    def adapted(self) -> dict[str, float]:
        """What adaptive clipping has learned, by name; it is covered by epsilon."""
        return {} if self.privacy.adaptive_clipping is None else {"clip": self.clip}

    def state(self) -> dict[str, Any]:
        state: dict[str, Any] = {"secret": self._secret.key.hex(), "earlier_rounds": self._earlier.rounds}
        if uploads := self._uploads.get(self._federation.round):  # of an earlier phase
            state["uploads"] = uploads
        if uploads or self._earlier.history.keys() - {self._first_kind}:
            state["history"] = [[*kind, rounds] for kind, rounds in self._earlier.history.items()]
        return state | self.adapted

    def load_state(self, state: dict[str, Any]) -> None:
        self._uploads = {self._federation.round: state.get("uploads", 0)}
        earlier, round = self._earlier, self._federation.round
        rounds = state.get("earlier_rounds", 0) + round
        trainer: Any = self._federation.bank.module.trainer
        if trainer.state.fn == "fit" or rounds >= earlier.rounds:  # else a further fit would repeat used noise
            self._keep_secret(state["secret"])
        if trainer.state.fn == "fit" or rounds > earlier.rounds:  # else nothing is undone
            saved = {(z, S, N): count for z, S, N, count in state.get("history", ())}
            earlier.rounds, earlier.history = rounds, saved or {self._kind(): rounds}
        earlier.rounds -= round
        if self.adapted:
            self.clip = state["clip"]
