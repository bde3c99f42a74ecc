"""What EControl's two halves share: each client sends one compressed message, and all know the same estimate h.

Shapes: N = clients, C = clients on this rank, P = numbers in a row.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from lightning_fed._lightning import rank_zero_info, rank_zero_warn
from lightning_fed.checks import check_choice, check_kinds, check_numbers, given
from lightning_fed.compression import Compressor, TopK
from lightning_fed.constraints import OptionConstraints, members_of
from lightning_fed.federation.algorithm import RoundFacts
from lightning_fed.federation.exchange.error_feedback import CompressedMean, ErrorFeedbackName, FirstEstimate
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.rounds.nonfinite import nonfinite_error
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.module_state.precision import state_dtype
from lightning_fed.strategies.decoding import compare_decoding

SETTINGS = (
    OptionConstraints("error_feedback='none'"),
    OptionConstraints(
        "error_feedback", needs={"contraction": "the error would grow without bound unless error_feedback='none'"}
    ),
)


def compresses(algorithm: str) -> OptionConstraints:
    """The member of an algorithm whose clients send compressed vectors, and keep account of what they left out."""
    return OptionConstraints(
        algorithm,
        needs={
            "full_participation": "h is the mean of what all clients send",
            "all_ranks_live": "after a lost message, h would no longer be the mean of the clients' h_i",
        },
        breaks={"one_update": "use FedAvgStrategy", "whole_rows": "use FedAvgStrategy"},
    )


class ErrorFeedbackStrategy(FederatedStrategy):
    """Clients have a vector ``g_i`` each, and estimate its mean h from ``C(eta e_i + g_i - h_i)`` (EControl).

    With C the ``compressor``, client i sends the message ``D_i`` to all others. It keeps ``h_i``, its estimate of its
    gradient ``g_i``, and ``e_i``, the error that compression has left so far. By ``error_feedback``::

        "econtrol"   D_i  = C(eta e_i + g_i - h_i)
                     e_i <- e_i + g_i - h_i - D_i
                     h_i <- h_i + D_i                 h <- h + mean_i D_i
        "ef21"       the same with eta = 0
        "ef"         D_i  = C(e_i + g_i)
                     e_i <- e_i + g_i - D_i           h  = mean_i D_i
        "none"       D_i  = C(g_i)                    h  = mean_i D_i

    Args:
        compressor: C; by default the largest 1 % of the entries.
        error_feedback: ``"econtrol"``, ``"ef21"`` (Richtarik et al. 2021), ``"ef"`` (Seide et al. 2014), or ``"none"``
            for unbiased compressors.
        eta: how strongly EControl feeds its error back; by default the compressor's delta, but at least 0.03 for
            ``TopK``, ``ScaledSign`` and ``LowRank``. The paper's theory needs ``delta / 400``, its experiments tune it;
            with much larger ones a run diverges.
        h0: the clients' estimates after the first step: ``"compressed"``, as EF21 begins; ``"zero"``; or ``"exact"``,
            as the paper's theory begins, which takes one message that is not compressed.
        **federation: see :class:`~lightning_fed.federation.strategy.FederatedStrategy`.

    Attributes:
        estimate: h, and what clients keep for it.

    Raises:
        ValueError: if a setting is out of range, or if the compressor is no contraction and the method needs one.
    """

    shared: ClassVar[Sequence[str]] = ("estimate",)
    client_means: ClassVar[Mapping[str, str]] = {"estimate.mean": "estimate"}
    settles_nonfinite = True

    def __init__(
        self,
        compressor: Compressor | None = None,
        error_feedback: ErrorFeedbackName = "econtrol",
        eta: float | None = None,
        h0: FirstEstimate = "compressed",
        **federation: Any,
    ) -> None:
        check_kinds(Compressor, **given(compressor=compressor))
        check_choice("error_feedback", error_feedback, "econtrol", "ef21", "ef", "none")
        check_choice("h0", h0, "exact", "zero", "compressed")
        check_numbers(**given(eta=eta))
        if eta is not None and not 0 <= eta <= 1:
            raise ValueError(f"eta={eta} must be between 0 (EF21) and 1.")
        self.compressor = compressor if compressor is not None else TopK(0.01)
        self.error_feedback = error_feedback
        self.eta = eta
        self.h0 = h0
        super().__init__(**federation)
        self._check_constraints()

    def option_constraints(self) -> list[OptionConstraints]:
        """What the settings need of each other, and what they break."""
        mine = members_of(SETTINGS, compressor=self.compressor, error_feedback=self.error_feedback)
        return [compresses(type(self).__name__), *super().option_constraints(), *mine]

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        like = rows.new_zeros((), dtype=state_dtype(rows)).expand(rows.shape)
        if like.dtype != rows.dtype:
            rank_zero_info(
                f"{type(self).__name__} keeps e and h in float32: in {rows.dtype} small differences would vanish."
            )
        self.estimate = CompressedMean(
            self.compressor, self.error_feedback, self.eta, self.h0, self.federation.layers, like, exchange, self.seed
        )
        compare_decoding(self.federation, self.estimate.channel)
        self._uniform = np.full((self.num_clients, self.num_clients), 1 / self.num_clients)

    def estimate_mean(self, vectors: Tensor) -> Tensor | None:
        """Let all clients send a message about their vectors ``g_i``; a collective call.

        Args:
            vectors: of this rank's clients, ``[C, P]``; they are used up.

        Returns:
            h ``[P]``, or None if a number of any ``g_i`` is not finite: then all leave out the step.
        """
        h = self.estimate.estimate(vectors, self.exchange)
        if h is None:
            rank_zero_warn(f"round {self.round}: a gradient is not finite, so all clients skip this step.")
        return h

    def require_finite(self, model: Tensor) -> None:
        """Refuse to go on with a model that no step could mend.

        Raises:
            RuntimeError: naming the round.
        """
        if not bool(torch.isfinite(model.sum())):
            raise nonfinite_error(self.federation, list(range(self.num_clients)))

    def mix_buffers(self, buffers: Tensor, exchange: Exchange) -> None:
        exchange.mix_(buffers, self._uniform)  # in full: everybody sends them to all

    def round_facts(self, round: int) -> RoundFacts:
        return RoundFacts(numbers={"skipped_steps": float(self.estimate.skipped)})

    def measure(self, exchange: Exchange) -> dict[str, float]:
        return self.estimate.measure(exchange)
