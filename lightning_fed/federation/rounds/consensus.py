"""The consensus model, how far the clients are from their mean, and whether they have moved in one direction.

Shapes: C = clients on this rank that have rows.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.utils import parametrize
from torch.nn.utils.spectral_norm import SpectralNorm

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.algorithm import Algorithm
from lightning_fed.federation.clients.placement import moved
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.exchange.process_groups import communication_device
from lightning_fed.federation.federation import Federation

POWER_ITERATIONS = 30


def refresh_consensus(federation: Federation) -> None:
    """Make the module the consensus model of the rows as they are now; a collective call."""
    bank = federation.bank
    if federation.local_privacy is not None:
        federation.local_privacy.before_release()
    is_new = federation.consensus_is_stale
    if is_new:
        if federation.joint_index:
            federation.agree_on_rows(False)
        with torch.inference_mode(False), torch.no_grad():
            vectors = *consensus_of_rows(federation), counters_of_first(federation)
            # Copies: what hooks write into the module is found by comparing it with the algorithm's model.
            is_settled = was_settled(federation, vectors)
            bank.consensus = [vector.to(bank.placement.compute, copy=True) for vector in vectors]
        federation.consensus_is_stale = False
    bank.bind_consensus()
    federation.consensus_is_shown = True
    if is_new:
        has_any = federation.may_have_own_values
        bank.own.unite(means_of_frozen(federation) if has_any else {}, numbers_of_all(federation) if has_any else {})
        bank.own.show()
        if not is_settled:
            settle_norms(federation)
        bank.rows.align()


def warn_of_last_model(federation: Federation, what: str, way_out: str) -> None:
    """Say that within a round there is no newer model than that of the last one, if the algorithm makes it itself."""
    algorithm = federation.algorithm
    makes_it = type(algorithm).consensus is not Algorithm.consensus and not algorithm.one_model
    if federation.joint_index and makes_it:
        rank_zero_warn(
            f"{what} within a round uses the previous round's model, because {type(algorithm).__name__} updates the "
            f"model only at the end of a round. Either {way_out}, or use shorter rounds (local_steps) and more of "
            "them (rounds_per_epoch)."
        )


def was_settled(federation: Federation, vectors: Sequence[Tensor]) -> bool:
    """Whether a model is the one whose norms were settled last, as a server's is on resuming or within a round."""
    pairs = zip(federation.bank.consensus[:2], vectors[:2])
    may_be = federation.round > 0 and bool(power_iterations(federation.bank.module))
    return may_be and all(torch.equal(old, new.to(old)) for old, new in pairs)


def settle_norms(federation: Federation) -> None:
    """Make unit vectors of means of some, and let power iterations find the singular vectors of mean weights.

    These are buffers of ``spectral_norm``, new and old; a server sends them out with its model.
    """
    bank = federation.bank
    iterations = power_iterations(bank.module)
    if federation.num_clients == 1 or not (iterations or bank.unit_vectors):
        return
    before = bank.consensus[1].clone()
    bank.unit_vectors.restore(bank.consensus[1])
    bank.rows.align()
    with torch.no_grad():
        for iterate in iterations * POWER_ITERATIONS:
            iterate()
    bank.absorb()
    changed = before != bank.consensus[1]
    if bool(changed.any()):
        federation.algorithm.overwrite_buffers(*moved((changed, bank.consensus[1]), bank.placement.storage))
        bank.seal()


def power_iterations(module: nn.Module) -> list[Callable[[], Any]]:
    """What takes a step of the power iteration of each layer with a spectral norm."""
    found: list[Callable[[], Any]] = []
    for part in module.modules():
        hooks = part._forward_pre_hooks.values()
        found += [partial(hook.compute_weight, part, True) for hook in hooks if isinstance(hook, SpectralNorm)]
        if parametrize.is_parametrized(part):
            for name, chain in part.parametrizations.items():  # type: ignore[union-attr,operator]
                if any(buffer.is_floating_point() for buffer in chain.buffers()):
                    found.append(partial(compute_in_training, part, name, chain))
    return found


def compute_in_training(part: nn.Module, name: str, chain: nn.Module) -> None:
    """Compute a parametrized weight as a training step does, which takes a step of its power iteration."""
    was_training = chain.training
    chain.train()
    getattr(part, name)
    chain.train(was_training)


def means_of_frozen(federation: Federation) -> dict[str, Tensor]:
    """Of a momentum teacher or another average of the weights: the means over the clients that have one."""
    own, exchange = federation.bank.own, federation.exchange
    here, means = own.frozen() | own.weight_copies(), {}
    if federation.ranks.are_sites:
        return {name: total / count for name, (total, count) in here.items()}
    shapes: dict[str, list[int]] = {}
    for known in federation.ranks.gather_plain({name: list(total.shape) for name, (total, _) in here.items()}):
        shapes |= known
    for name, shape in shapes.items():
        total, count = here.get(name, (torch.zeros(shape), 0))
        both = exchange.sum(torch.cat([total.double().cpu().flatten(), torch.tensor([float(count)]).double()]))
        means[name] = (both[:-1] / both[-1]).view(shape)
    return means


def numbers_of_all(federation: Federation) -> dict[str, list[float]]:
    """What clients have in attributes that are numbers, by name."""
    ranks, numbers = federation.ranks, defaultdict[str, list[float]](list)
    mine = federation.bank.own.numbers() if federation.layout.replica_of_rank(ranks.global_rank) == 0 else {}
    for of_rank in ranks.site.gather_plain(mine):
        for name, values in of_rank.items():
            numbers[name] += values
    return dict(numbers)


def consensus_of_rows(federation: Federation) -> tuple[Tensor, Tensor]:
    """The algorithm's model, with the mean of what clients keep to themselves (``own_parameters``); its buffers.

    At a site, that mean and the mean of local buffers are over the site's own clients.
    """
    bank, exchange, ranks, algorithm = federation.bank, federation.exchange, federation.ranks, federation.algorithm

    def of_exchange(function: Callable[[Tensor, Exchange], Tensor], rows: Tensor) -> Tensor:
        if not ranks.is_elastic:
            return function(rows, exchange)
        return ranks.site.of_first(partial(function, rows, exchange)).to(rows.device)

    model, buffers = of_exchange(algorithm.consensus, federation.rows), bank.buffers.matrix
    if bank.num_shared < bank.rows.width:
        personal = bank.rows.matrix[:, bank.num_shared :]
        own = personal.mean(dim=0) if ranks.are_sites else exchange.mean(personal)
        model = torch.cat([model.to(own), own])
    if ranks.are_sites and (federation.policy.float_buffers == "local" or not bank.buffers.width):
        return model, ranks.site.of_first(partial(buffers.mean, dim=0)).to(buffers.device)
    mean = of_exchange(algorithm.consensus_buffers, buffers)
    if ranks.replicas is not None and not ranks.are_sites and len(mean):
        # Each replica has its own BatchNorm statistics. As under DDP, the first one's are evaluated and saved.
        sent = mean.to(communication_device(ranks.device, ranks.replicas), copy=True)
        dist.broadcast(sent, group=ranks.replicas, group_src=0)
        mean = sent.to(mean.device)
    return model, mean


def exchanged_part(federation: Federation, vectors: list[Tensor]) -> list[Tensor]:
    """Views of what other ranks may see of a model's three vectors: at sites nothing personalized or local."""
    if not federation.ranks.are_sites:
        return vectors
    rows, buffers, _ = vectors
    return [rows[: federation.bank.num_shared], *([buffers] if federation.policy.float_buffers == "mix" else [])]


def counters_of_first(federation: Federation) -> Tensor:
    """The consensus model's integer buffers: those of client 0, or of a fault-tolerant rank's or a site's first."""
    bank, exchange = federation.bank, federation.exchange
    if federation.ranks.is_elastic or federation.ranks.are_sites:
        return bank.counters_of(exchange.clients.start).clone()
    counters = bank.counters_of(0) if 0 in bank.clients else torch.zeros_like(bank.consensus[2])
    return exchange.sum(counters.clone()) if len(counters) else counters


def consensus_distance(federation: Federation) -> float:
    """``sqrt(mean_i ||x_i - x_bar||^2)`` over the clients that have rows; a collective call."""
    exchange, is_elastic = federation.exchange, federation.ranks.is_elastic
    if not len(exchange.holders):
        return 0.0
    with torch.inference_mode(False), torch.no_grad():
        rows = federation.rows
        if federation.algorithm.one_model:  # replicas; a few bytes tell whether they are equal indeed
            sums = np.full(len(rows), float(rows[0].double().sum()))
            if np.ptp(exchange.gather_rows(sums)) == 0:
                return 0.0
        mean = federation.bank.consensus[0][: rows.shape[1]].to(rows) if is_elastic else exchange.mean(rows)
        # Row by row: all differences at once would take twice the memory of the rows.
        squares = np.array([float((row - mean).square().sum()) for row in rows])
        squares = federation.over_shards(torch.from_numpy(squares)).numpy()
    return float(np.sqrt((squares if is_elastic else exchange.gather_rows(squares)[exchange.holders]).mean()))


def update_coherence(federation: Federation) -> float | None:
    """``||sum_k u_k||^2 / sum_k ||u_k||^2``, u_k what contributor k has changed in this round; a collective call.

    That is the m-coherence of gradients (Chatterjee, Zielinski 2020), with clients for samples: their number if all
    updates are equal, 1 if they are orthogonal, 0 if they cancel. NaN if nobody has moved. None where the algorithm
    does not know from where its clients have come, with fault tolerance, and with secure aggregation.
    """
    rows = federation.rows
    starts = federation.algorithm.starts(rows)
    if starts is None or federation.ranks.is_elastic or federation.policy.secure_aggregation:
        return None
    sums = rows.new_zeros(rows.shape[1] + 1, dtype=torch.float64)  # of the updates, and of their squares
    for slot in federation.contributing_slots:
        update = rows[slot].double() - starts[slot]
        sums[:-1] += update
        sums[-1] += update.square().sum()
    sums = federation.exchange.sum(sums)
    of_sum, of_each = federation.over_shards(torch.stack([sums[:-1].square().sum(), sums[-1]]))
    return float(of_sum / of_each)
