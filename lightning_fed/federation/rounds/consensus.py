"""The consensus model, how far the clients are from their mean, and whether they have moved in one direction.

Shapes: C = clients on this rank that have rows.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from itertools import accumulate
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.algorithm import Algorithm
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.exchange.process_groups import communication_device
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.rounds.spectral_norms import settle_norms, was_settled
from lightning_fed.module_state.precision import state_dtype


class Consensus:
    """Computes the model that is evaluated and saved, and knows whether it is current. Computing is collective.

    Attributes:
        is_stale: rows have changed since it was computed.
        is_shown: the module is that model on all ranks, and user code may have written into it.
        measures_coherence: a callback wants the ``coherence`` of the current round's updates.
        weight_copies: the paths of the clients' own teachers and moving averages, whose mean it has.
        settled: its float buffers, if spectral norms were iterated only to evaluate it, which is no write of a hook.
    """

    def __init__(self, federation: Federation) -> None:
        self.federation = federation
        self.is_stale, self.is_shown, self.measures_coherence = False, True, False
        self.coherence: float | None = None
        self.weight_copies: list[str] = []
        self.settled: Tensor | None = None

    def invalidate(self) -> None:
        self.is_stale = True

    def show(self) -> None:
        self.is_shown = True

    def hide(self) -> None:
        self.is_shown = False

    def refresh(self, *, ends_epoch: bool = False) -> None:
        """Make the module the consensus model of the rows as they are now; only an epoch's end affects training."""
        federation, bank = self.federation, self.federation.bank
        if (privacy := federation.local_privacy) is not None:
            privacy.before_release()
        if is_new := self.is_stale:
            if federation.joint_index:
                federation.agree_on_rows(False)
            with torch.inference_mode(False), torch.no_grad():
                vectors = *self.of_rows(), self.counters()
                # Copies: what hooks write into the module is found by comparing it with the algorithm's model.
                is_settled = was_settled(federation, vectors[1])
                bank.consensus = [vector.to(bank.placement.compute, copy=True) for vector in vectors]
        bank.bind_consensus()
        self.is_stale, self.is_shown = False, True
        if is_new:
            has_any = federation.may_have_own_values
            means = self.means_of_frozen() if has_any else {}
            self.weight_copies = [name for name, mean in means.items() if mean.numel() > 1]  # not flags
            bank.own.unite(means, *(values_of_all(federation) if has_any else ({}, {})))
            bank.own.show()
            self.settled = None
            settle_norms(federation, ends_epoch, iterates=not is_settled)
            bank.rows.align()

    def show_restored_values(self) -> None:
        """Combine the clients' values outside the rows, which a resumed fit restores after the model."""
        self.federation.bank.own.show_restored(self.means_of_frozen(), *values_of_all(self.federation))

    def of_rows(self) -> tuple[Tensor, Tensor]:
        """The algorithm's model, with the mean of the personalized parameters, and its float buffers."""
        bank, model = self.federation.bank, self._reduce(self.federation.algorithm.consensus, self.federation.rows)
        if bank.num_shared < bank.rows.width:
            own = self._personal_mean(bank.rows.matrix[:, bank.num_shared :])
            model = torch.cat([model.to(own), own])
        if len(buffers := self._buffers(bank.buffers.matrix)):
            from lightning_fed.federation.rounds.equal_buffers import exact_mean

            buffers = exact_mean(self.federation, buffers)
        return model, buffers

    def _reduce(self, function: Callable[[Tensor, Exchange], Tensor], rows: Tensor) -> Tensor:
        return function(rows, self.federation.exchange)

    def _personal_mean(self, rows: Tensor) -> Tensor:
        return mean_of_trained(self.federation, rows)

    def _buffers(self, rows: Tensor) -> Tensor:
        mean, ranks = self._reduce(self.federation.algorithm.consensus_buffers, rows), self.federation.ranks
        if ranks.replicas is None or not len(mean):
            return mean
        # Each replica has its own BatchNorm statistics. As under DDP, the first one's are evaluated and saved.
        sent = mean.to(communication_device(ranks.device, ranks.replicas), copy=True)
        dist.broadcast(sent, group=ranks.replicas, group_src=0)
        return sent.to(mean.device)

    def counters(self) -> Tensor:
        """Its integer buffers: client 0's, or where these are zero or untrained, of the first that has counted."""
        federation, bank, first = self.federation, self.federation.bank, self._first_client()
        counters = bank.counters_of(first) if first in bank.clients else torch.zeros_like(bank.consensus[2])
        counters = federation.exchange.sum(counters.clone()) if len(counters) else counters
        ends = zip(bank.counter_layers, accumulate(layer.size for layer in bank.counter_layers))
        spans = [slice(end - layer.size, end) for layer, end in ends if "num_batches_tracked" not in layer.name]
        if not spans:
            return counters
        trained = {*(federation.turns.nonzero()[0].tolist() or range(federation.num_clients))}
        among = trained.union(bank.present if federation.joint_index else ())
        # Else an idle client's flag would make a layer initialize itself again, and a hook's reset would not show.
        if spans := [at for at in spans if not counters[at].any() or (len(counters[at]) == 1 and first not in trained)]:
            mine = [bank.first_counts(span, among) for span in spans]
            for span, of_ranks in zip(spans, zip(*federation.ranks.gather_plain(mine))):
                if any(of_ranks):
                    counters[span] = counters.new_tensor(next(filter(any, of_ranks), 0))
        return counters

    def _first_client(self) -> int:
        """Of those that this rank's collective calls reach."""
        return 0

    def means_of_frozen(self) -> dict[str, Tensor]:
        """Of a momentum teacher or another average of the weights, over the clients that have one."""
        own, trained = self.federation.bank.own, self.federation.num_trained  # not the held-out clients
        return self._means(own.frozen(trained) | own.weight_copies(trained))

    def _means(self, here: dict[str, tuple[Tensor, int]]) -> dict[str, Tensor]:
        """From this rank's sums and numbers of clients."""
        ranks, exchange, means = self.federation.ranks, self.federation.exchange, {}
        shapes: dict[str, list[int]] = {}
        for known in ranks.gather_plain({name: list(total.shape) for name, (total, _) in here.items()}):
            shapes |= known
        for name, shape in shapes.items():
            total, count = here.get(name, (torch.zeros(shape), 0))
            both = exchange.sum(torch.cat([total.double().cpu().flatten(), torch.tensor([float(count)]).double()]))
            means[name] = (both[:-1] / both[-1]).view(shape)
        return means

    def exchanged_part(self, vectors: list[Tensor]) -> list[Tensor]:
        """Views of what other ranks may see of a model's three vectors."""
        return vectors

    def after_loading(self, is_edited: bool) -> bool:
        """Compute it from restored rows. Returns whether any rank has edited the checkpoint's weights."""
        self.refresh()
        return any(self.federation.ranks.gather_plain(is_edited))

    def written(self) -> list[Tensor]:
        """A whole copy on the host, if hooks have written what clients get only before their next step."""
        bank = self.federation.bank
        if self.is_shown:
            bank.own.detector.adopt_snapshots(for_good=False)  # a later hook may give them to an optimizer
        return [vector.to("cpu", copy=True) for vector in bank.consensus] if self.is_shown and bank.is_written() else []

    def distance(self) -> float:
        """``sqrt(mean_i ||x_i - x_bar||^2)`` over the clients that have rows."""
        exchange = self.federation.exchange
        if not len(exchange.holders):
            return 0.0
        with torch.inference_mode(False), torch.no_grad():
            rows = self.federation.rows
            if self.federation.algorithm.one_model:  # replicas; a few bytes tell whether they are equal indeed
                sums = np.full(len(rows), float(rows[0].double().sum()))
                if np.ptp(exchange.gather_rows(sums)) == 0:
                    return 0.0
            return float(np.sqrt(self._squared_distances(rows).mean()))

    def _squared_distances(self, rows: Tensor) -> np.ndarray:
        exchange = self.federation.exchange
        squares = self.federation.over_shards(torch.from_numpy(squared_distances_to(exchange.mean(rows), rows)))
        return exchange.gather_rows(squares.numpy())[exchange.holders]

    def before_mix(self) -> None:
        self.coherence, self.measures_coherence = self._coherence() if self.measures_coherence else None, False

    def _coherence(self) -> float | None:
        """``||sum_k u_k||^2 / sum_k ||u_k||^2``, u_k what contributor k has changed in this round; a collective call.

        That is the m-coherence of gradients (Chatterjee, Zielinski 2020), with clients for samples: their number if
        all updates are equal, 1 if they are orthogonal, 0 if they cancel. NaN if nobody has moved. None if the starting
        models are unknown, or updates are masked.
        """
        federation, rows = self.federation, self.federation.rows
        starts = federation.algorithm.starts(rows)
        if starts is None or federation.policy.secure_aggregation:
            return None
        sums = rows.new_zeros(rows.shape[1] + 1, dtype=torch.float64)  # of the updates, and of their squares
        for slot in federation.contributing_slots:
            update = rows[slot].double() - starts[slot]
            sums[:-1] += update
            sums[-1] += update.square().sum()
        sums = federation.exchange.sum(sums)
        of_sum, of_each = federation.over_shards(torch.stack([sums[:-1].square().sum(), sums[-1]]))
        return float(of_sum / of_each)


def mean_of_trained(federation: Federation, rows: Tensor) -> Tensor:
    """Without the new clients, whose data must not reach the saved model; a collective call."""
    is_trained = np.arange(federation.num_clients) < federation.num_trained
    return federation.exchange.mean(rows, None if is_trained.all() else is_trained / is_trained.sum())


def squared_distances_to(center: Tensor, rows: Tensor) -> np.ndarray:
    """Row by row, since all differences at once would take twice the memory of the rows."""
    return np.array([float((row - center).to(state_dtype(row)).square().sum()) for row in rows])


def has_model_per_round(algorithm: Algorithm) -> bool:
    """Whether the algorithm computes the consensus model itself, at the end of a round."""
    return type(algorithm).consensus is not Algorithm.consensus and not algorithm.one_model


def warn_of_last_model(federation: Federation, what: str, way_out: str) -> None:
    """Say that within a round there is no newer model than that of the last one, if the algorithm makes it itself."""
    algorithm = federation.algorithm
    if federation.joint_index and has_model_per_round(algorithm):
        rank_zero_warn(
            f"{what} within a round uses the previous round's model, because {type(algorithm).__name__} updates the "
            f"model only at the end of a round. Either {way_out}, or use shorter rounds (local_steps) and more of "
            "them (rounds_per_epoch)."
        )


def values_of_all(federation: Federation) -> tuple[dict[str, list[float]], dict[str, Any]]:
    """What clients have in attributes that are numbers, and the first flags; idle ranks learn of all values."""
    ranks, numbers = federation.ranks, defaultdict[str, list[float]](list)
    own, flags = federation.bank.own, dict[str, Any]()
    mine = own.numbers() if federation.layout.replica_of_rank(ranks.global_rank) == 0 else {}
    for names, of_rank, theirs in ranks.site.gather_plain([own.saved_names(), mine, own.flags()]):
        own.add_named(names)
        flags = theirs | flags
        for name, values in of_rank.items():
            numbers[name] += values
    return dict(numbers), flags
