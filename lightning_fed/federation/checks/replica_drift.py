"""Compares the copies of a model that several ranks compute independently."""

from __future__ import annotations

import torch

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.steps.client_rates import rates_of


def warn_of_unequal_replicas(federation: Federation) -> None:
    """Warn if ranks that each compute the same model no longer agree; a collective call."""
    ranks, bank = federation.ranks, federation.bank

    def norm_of(vector: torch.Tensor) -> float:
        return float(federation.over_shards(vector.norm(dtype=torch.float64).square()).sqrt())

    def differs(vector: torch.Tensor) -> bool:
        norms = ranks.gather_plain(norm_of(vector))
        return bool(max(norms) - min(norms) > 1e-7 * max(norms))

    if bank.one_model and differs(bank.rows.matrix[0]):
        rank_zero_warn(
            f"The ranks' weights differ, because {type(federation.algorithm).__name__} exchanges only gradients "
            "and a step has written values that depend on its minibatch, as nn.Embedding(max_norm=...) does. "
            "Change all weights alike on every rank, or use FedEControlStrategy."
        )
    if ranks.replicas is not None:
        norm = 0.0 if bank.one_model else norm_of(bank.rows.matrix[:1])
        of_ranks = ranks.site.gather_plain([federation.exchange.host, norm, [rate for _, rate in rates_of(bank)]])
        last = {host: (norm, rates) for host, norm, rates in of_ranks}
        if any(abs(norm - last[host][0]) > 1e-6 * norm for host, norm, _ in of_ranks):
            rank_zero_warn(
                "The ranks' weights differ within a client, because they exchange only gradients and a step has "
                "written values that are random or depend on its minibatch. Write the same values on all ranks of a "
                "client, or set ranks_per_client=1."
            )
        if any(rates != last[host][1] for host, _, rates in of_ranks):  # also of shards, which have no copies
            rank_zero_warn(
                "The ranks of a client have different learning rates, so its copies or shards are trained unequally. "
                "Set the rate from values that are equal on all its ranks, or set ranks_per_client=1."
            )
    if (method := federation.single_step_required_by) and differs(bank.consensus[0][: bank.num_shared]):
        rank_zero_warn(
            f"The ranks' weights differ after the aggregation. {method} assumes that all clients use the rank's "
            "own learning rates and momentum. Use the same ones on all ranks and sites."
        )
