"""MoDeST between real processes: moves models between a rank's clients and the running protocol."""

from __future__ import annotations

import math
import warnings
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.modest.rules import Rules
from lightning_fed.modest.simulation import SEED_MODEL, Model
from lightning_fed.strategies.modest.models import Models

if TYPE_CHECKING:
    from lightning_fed.modest.live import LiveFederation


def start_nodes(strategy: FederatedStrategy, rules: Rules) -> LiveFederation:
    """Start this rank's nodes from the module's current model."""
    assert strategy.lightning_module is not None and strategy.peers is not None
    epochs, survivors = strategy.lightning_module.trainer.max_epochs, strategy.peers.survivors
    from lightning_fed.modest.live import LiveFederation  # needs the fault tolerance feature

    return LiveFederation(
        strategy.peers,
        strategy.layout,
        rules,
        strategy.seed,
        round=max(strategy.round, strategy.federation.position.first_round) + 1,
        model=model_of_module(strategy),
        sent_bytes=strategy.exchange.sent_bytes,
        last_round=epochs + 1 if epochs is not None and epochs >= 0 else math.inf,
        leader=lambda: survivors.leader,
    )


def receive_tasks(strategy: FederatedStrategy, live: LiveFederation | None, round: int) -> list[int] | None:
    """Wait for clients to be sampled and load their starting models; None once the round is over.

    Only the first rank of a site has ``live``.
    """

    def take() -> dict[int, Tensor] | None:
        assert strategy.peers is not None and live is not None
        if round + 2 < live.last_round:
            strategy.peers.survivors.update_soon()
        else:  # somebody must validate the result
            strategy.peers.survivors.update()
        return live.take(round + 1)

    tasks = strategy.federation.ranks.site.of_first(take)
    if tasks is None:
        return None
    strategy.bank.bind_nothing()
    for client, model in tasks.items():
        for row, part in zip(_parts_of(strategy, client), model.split(_widths(strategy))):
            row.copy_(part)
        if strategy.optimizer_state_policy == "reset":
            strategy.bank.training.reset_model(client)
    return sorted(tasks)


def send_trained(strategy: FederatedStrategy, live: LiveFederation, joint: JointBatch) -> None:
    """Send the models of the clients that finished local training in this step."""
    live.give_sign()
    minibatches = strategy.sampler.work.batches_per_round
    done = [part.client for part in joint.parts if part.index + 1 == minibatches(strategy.sampler.sizes[part.client])]
    if done:
        strategy.bank.bind_nothing()
    for client in done:
        model = torch.cat(_parts_of(strategy, client)).cpu()
        is_finite = live.network.contents.are_finite(model)
        if not is_finite and strategy.on_nonfinite == "raise":
            raise RuntimeError(
                f"the model of client {client} is not finite at the end of round {joint.round}: lower the learning "
                "rate or clip gradients, or set on_nonfinite='drop' to go on without it."
            )
        live.trained(client, joint.round + 1, model if is_finite else None)


def adopt_newest(strategy: FederatedStrategy, live: LiveFederation, models: Models, exchange: Exchange) -> None:
    """End a round with its aggregated model, which the leader receives, or else the newest one on this rank."""
    awaits = strategy.is_global_zero or strategy.federation.ranks.are_sites or strategy.round + 2 == live.last_round
    patience = strategy.ping_timeout if awaits else 0.0
    held, model = live.await_model(strategy.round + 2, patience)
    if awaits and held < strategy.round + 2 and not (strategy.peers is not None and strategy.peers.is_stopped):
        warnings.warn(
            f"The aggregated model of round {strategy.round} has not arrived within ping_timeout={patience:g} s, so "
            "validation and checkpoints use an older one. Set ping_timeout above the transfer time of a model.",
            stacklevel=1,
        )
    exchange.sent_bytes[:] = live.count_bytes()
    device, newest = strategy.bank.rows_device, Model(strategy.round + 2, SEED_MODEL.client, False)
    models.replace(newest, {newest: [part.to(device) for part in model.split(_widths(strategy))]})


def model_of_module(strategy: FederatedStrategy) -> Tensor:
    """The module's model as the vector that nodes exchange."""
    return torch.cat([vector[:width] for vector, width in zip(strategy.bank.consensus, _widths(strategy))]).cpu()


def _parts_of(strategy: FederatedStrategy, client: int) -> list[Tensor]:
    """What of a client travels: shared parameters, and float buffers unless they are local."""
    bank = strategy.bank
    matrices = (bank.shared_rows, bank.buffers.matrix) if strategy.float_buffers == "mix" else (bank.shared_rows,)
    return [matrix[bank.slot(client)] for matrix in matrices]


def _widths(strategy: FederatedStrategy) -> list[int]:
    return [len(part) for part in _parts_of(strategy, strategy.exchange.clients.start)]
