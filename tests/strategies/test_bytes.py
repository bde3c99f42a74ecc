"""The counted bytes equal each algorithm's closed formula, client by client, to the byte.

A row of the small network has P = 12 * 16 + 16 + 16 * 4 + 4 = 276 parameters; its BatchNorm adds 32 parameters and
B = 32 float buffers. ``num_batches_tracked`` is an integer and stays at home.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from federations import FastClassifier, clients, loaders, samples, silent_trainer
from lightning.pytorch.callbacks import LambdaCallback
from site_runs import named

from lightning_fed import AdaptiveClipping, CoordinateMedian, PowerOfChoice, UserLevelPrivacy, VirtualClock
from lightning_fed.federation.exchange.loopback import LoopbackExchange
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.federation.plan.participation import UniformSample
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.strategies import (
    DFedSAMStrategy,
    FedASMUStrategy,
    FedAvgStrategy,
    GossipStrategy,
    LocalTrainingStrategy,
    PairwiseGossipStrategy,
)
from lightning_fed.topology import Complete, Exponential, OnePeerExponential, Ring, Star, Topology, Torus

ROUNDS = 3
PARAMETERS, NORM_PARAMETERS, NORM_BUFFERS = 276, 32, 32


def train(strategy: FederatedStrategy, module: FastClassifier | None = None, **trainer: Any) -> FederatedStrategy:
    train_loader, _ = loaders(clients(strategy.num_clients, smallest=6))
    settings = {"max_epochs": ROUNDS, "limit_val_batches": 0, **trainer}
    silent_trainer(strategy, **settings).fit(module or FastClassifier(norm=False), train_loader)
    return strategy


def rounds_attended(strategy: FederatedStrategy) -> np.ndarray:
    """``[N]``."""
    cohorts = [strategy.participation.cohort(round, strategy.num_clients, strategy.seed) for round in range(ROUNDS)]
    return np.bincount(np.concatenate(cohorts), minlength=strategy.num_clients)


def assert_sent(strategy: FederatedStrategy, per_client: Any, server: int = 0) -> None:
    per_client = np.broadcast_to(per_client, strategy.num_clients)
    np.testing.assert_array_equal(strategy.exchange.sent_bytes, per_client)
    assert strategy.exchange.server_bytes == server
    assert strategy.exchange.total_bytes == per_client.sum() + server


@pytest.mark.parametrize(
    ("topology", "num_clients", "out_degrees"),
    [
        (Ring(), 6, [2] * 6),
        (Ring(), 2, [1] * 2),
        (Torus(), 9, [4] * 9),
        (Torus(), 8, [3] * 8),  # 2 x 4: up and down are the same neighbour
        (Star(), 5, [4, 1, 1, 1, 1]),
        (Complete(), 5, [4] * 5),
        (Exponential(), 8, [3] * 8),  # i + 1, i + 2, i + 4
        (Exponential(), 6, [3] * 6),
        (OnePeerExponential(), 8, [1] * 8),
        (Ring(), 1, [0]),
    ],
)
def test_gossip_sends_a_row_to_every_out_neighbour(
    topology: Topology, num_clients: int, out_degrees: list[int]
) -> None:
    strategy = train(GossipStrategy(topology, num_clients=num_clients))
    assert_sent(strategy, ROUNDS * np.array(out_degrees) * PARAMETERS * 4)


@pytest.mark.parametrize("gossip_steps", [1, 4])
def test_multiple_gossip_steps_cost_as_many_times_the_bytes(gossip_steps: int) -> None:
    strategy = train(DFedSAMStrategy("ring", gossip_steps=gossip_steps, num_clients=6))
    assert_sent(strategy, ROUNDS * gossip_steps * 2 * PARAMETERS * 4)


def test_local_steps_are_free() -> None:
    once = train(GossipStrategy(num_clients=4, local_steps=1))
    often = train(GossipStrategy(num_clients=4, local_epochs=3))
    assert_sent(once, ROUNDS * 2 * PARAMETERS * 4)
    assert_sent(often, ROUNDS * 2 * PARAMETERS * 4)


def test_an_absent_client_neither_sends_nor_is_sent_to() -> None:
    num_clients = 6
    strategy = train(GossipStrategy("ring", num_clients=num_clients, participation=UniformSample(4), seed=2))
    rows = np.zeros(num_clients, dtype=int)
    for round in range(ROUNDS):
        cohort = set(strategy.participation.cohort(round, num_clients, 2).tolist())
        for client in cohort:
            rows[client] += len(cohort & {(client - 1) % num_clients, (client + 1) % num_clients})
    assert 0 < rows.sum() < ROUNDS * num_clients * 2
    assert_sent(strategy, rows * PARAMETERS * 4)


@pytest.mark.parametrize("cohort_size", [None, 2])
def test_fedavg_sends_two_rows_a_round_for_each_client_of_the_cohort(cohort_size: int | None) -> None:
    strategy = train(FedAvgStrategy(cohort_size=cohort_size, num_clients=5, seed=1))
    size = cohort_size or 5
    assert_sent(strategy, rounds_attended(strategy) * PARAMETERS * 4, server=ROUNDS * size * PARAMETERS * 4)
    assert strategy.exchange.total_bytes == ROUNDS * 2 * size * PARAMETERS * 4


@pytest.mark.parametrize("settings", [{"mu": 0.1}, {"server_optimizer": partial(torch.optim.Adam, lr=0.01)}])
def test_what_client_and_server_do_at_home_is_free(settings: dict[str, Any]) -> None:
    strategy = train(FedAvgStrategy(num_clients=3, **settings))
    assert_sent(strategy, ROUNDS * PARAMETERS * 4, server=ROUNDS * 3 * PARAMETERS * 4)


@pytest.mark.parametrize(("float_buffers", "buffers"), [("mix", NORM_BUFFERS), ("local", 0)])
def test_batchnorm_statistics_are_sent_only_if_they_are_mixed(float_buffers: Any, buffers: int) -> None:
    row = (PARAMETERS + NORM_PARAMETERS + buffers) * 4
    gossip = GossipStrategy("ring", gossip_steps=2, num_clients=4, float_buffers=float_buffers)
    assert_sent(train(gossip, FastClassifier(norm=True)), ROUNDS * 2 * 2 * row)
    fedavg = FedAvgStrategy(num_clients=4, float_buffers=float_buffers)
    assert_sent(train(fedavg, FastClassifier(norm=True)), ROUNDS * row, server=ROUNDS * 4 * row)


def test_frozen_parameters_are_not_sent() -> None:
    module = FastClassifier(norm=False)
    module.net[0].requires_grad_(False)
    head = 16 * 4 + 4
    assert_sent(train(GossipStrategy("ring", num_clients=4), module), ROUNDS * 2 * head * 4)


@pytest.mark.parametrize(("precision", "width"), [("64-true", 8), ("32-true", 4), ("bf16-true", 2), ("bf16-mixed", 4)])
def test_numbers_cost_what_their_dtype_costs(precision: Any, width: int) -> None:
    row = (PARAMETERS + NORM_PARAMETERS + NORM_BUFFERS) * width
    strategy = train(GossipStrategy("ring", num_clients=4), FastClassifier(norm=True), precision=precision)
    assert_sent(strategy, ROUNDS * 2 * row)


def test_a_continued_fit_counts_on() -> None:
    strategy, module = GossipStrategy("ring", num_clients=4), FastClassifier(norm=False)
    train_loader, _ = loaders(clients(4))
    trainer = silent_trainer(strategy, max_epochs=ROUNDS, limit_val_batches=0)
    trainer.fit(module, train_loader)
    trainer.fit_loop.max_epochs = 2 * ROUNDS
    trainer.fit(module, train_loader)
    assert strategy.round == 2 * ROUNDS
    assert_sent(strategy, 2 * ROUNDS * 2 * PARAMETERS * 4)


class Lopsided(Ring):
    """Client 0 receives from three others and sends to two; client 3 receives from two and sends to three."""

    def weights(self, num_clients, round=0):
        return np.array([[1, 1, 1, 1], [0, 2, 1, 1], [1, 0, 2, 1], [2, 1, 0, 1]]) / 4


def test_robust_gossip_charges_the_sender():
    strategy = train(GossipStrategy(Lopsided(), num_clients=4, robust=CoordinateMedian()))
    assert_sent(strategy, ROUNDS * 4 * PARAMETERS * np.array([2, 2, 2, 3]))


@pytest.mark.parametrize(("adaptive", "extra"), [(None, 0), (AdaptiveClipping(count_noise=2.0), 1)])
def test_adaptive_clipping_adds_one_byte_to_each_update(adaptive, extra):
    privacy = UserLevelPrivacy(0.1, 1.0, 0.1, secret_seed=1, adaptive_clipping=adaptive)
    strategy = train(FedAvgStrategy(cohort_size=2, num_clients=4, weighting="uniform", privacy=privacy))
    assert_sent(strategy, rounds_attended(strategy) * (4 * PARAMETERS + extra), server=ROUNDS * 2 * 4 * PARAMETERS)


def test_every_candidate_receives_the_model_and_sends_its_loss():
    strategy = train(FedAvgStrategy(num_clients=4, participation=PowerOfChoice(1, candidates=4)))
    models, losses = np.divmod(strategy.exchange.sent_bytes, 4 * PARAMETERS)
    assert models.sum() == ROUNDS and losses.tolist() == [ROUNDS * 8] * 4
    assert strategy.exchange.server_bytes == ROUNDS * 4 * 4 * PARAMETERS


@pytest.mark.parametrize(("refreshes", "max_staleness"), [(False, None), (True, None), (False, 0)])
def test_fedasmu_uploads_on_arrival_and_downloads_for_each_half(refreshes, max_staleness):
    """A model that the server discards as too stale was sent all the same."""
    options = {"refreshes": refreshes, "max_staleness": max_staleness, "clock": VirtualClock(1.0), "local_steps": 1}
    strategy = train(FedASMUStrategy(num_clients=3, **options), max_epochs=2)
    row = 4 * PARAMETERS
    assert_sent(strategy, (1 if refreshes else 2) * row, server=2 * 3 * row)


def test_both_clients_of_a_pair_send_parameters_and_statistics():
    strategy = train(PairwiseGossipStrategy(num_clients=2), FastClassifier(norm=True))
    assert_sent(strategy, ROUNDS * 4 * (PARAMETERS + NORM_PARAMETERS + NORM_BUFFERS))


def test_a_server_that_sends_no_model_pays_for_its_other_messages():
    class Hints(LocalTrainingStrategy):
        shared = sent_down = ("hint",)

        def initial_state(self, name, zeros):
            return torch.zeros(5) if name == "hint" else super().initial_state(name, zeros)

    assert_sent(train(Hints(num_clients=3)), 0, server=ROUNDS * 3 * 5 * 4)


def test_a_new_exchange_continues_all_counts_of_the_earlier_one() -> None:
    """Each fault-tolerant fit makes a new exchange."""
    earlier, later = LoopbackExchange(Layout(3)), LoopbackExchange(Layout(3))
    earlier.count_upload(np.array([0, 2]), 5)
    earlier.count_download(np.array([0, 1]), 7)
    earlier.wire_bytes = 3
    later.count_on(earlier)
    assert (later.sent_bytes.tolist(), later.server_bytes, later.wire_bytes) == ([5, 0, 5], 14, 3)


P, K, D = PARAMETERS, 4, 16  # K classes, D features
LABELS = samples(24).tensors[1]
HELD = np.array([len({*data.tolist()}) for data in LABELS.split([6, 8, 10])])  # classes per client
MOMENTS, COVARIANCE, GENERATOR = (D + 1) * (D + 2) // 2, D * (D + 1) // 2, 256 * (32 + K) + 257 * D
ADAPTERS = D + K + np.array([1, 2, 2]) * (12 + D + D + K)  # biases and factors
# Options, and the 4-byte words that each of three clients uploads and downloads in two rounds.
DIRECTIONS = {
    "fedcm": ({}, 2 * P, 4 * P),
    "fedproto": ({}, 2 * HELD * D, len(LABELS.unique()) * D),
    "fedsa": ({}, 2 * HELD * D, 2 * K * D),
    "fedgen": ({"generator_steps": 1}, 2 * (P + K), 2 * P + GENERATOR),
    "ifca": ({"num_clusters": 2}, 2 * (P + 2), 4 * P),
    "fedrc": ({"num_clusters": 2}, 4 * (P + 2 + 2 * K), 4 * (P + 2 * K)),
    "ccvr": ({"calibration_epochs": 1}, 2 * P + HELD * MOMENTS, 3 * P),
    "ggeur": ({}, 2 * P + HELD * MOMENTS, 2 * P + HELD * COVARIANCE),
    "ferret": ({"num_bases": 64}, 2 * (P - 12 * D + 64 + 1), 2 * P - 12 * D + 64),
    "dynamic-reduction": ({"densities": [0.5]}, 2 * (P - 128), 2 * (P - 128 + 256 // 32)),
    "flexlora": ({"client_ranks": [1, 2, 2]}, 2 * ADAPTERS, 2 * ADAPTERS),
    "fedex-lora": ({}, 2 * ADAPTERS[1], 2 * ADAPTERS[1] + 2 * 2 * (12 + D) + D * K),
}


@pytest.mark.filterwarnings("ignore:FedExLoRAStrategy changes the base")
@pytest.mark.parametrize("name", DIRECTIONS)
def test_uploads_and_downloads_in_float32(name):
    """``check_algorithm`` compares only their sum, and only in float64."""
    options, up, down = DIRECTIONS[name]
    strategy = train(named(name, num_clients=3, local_steps=1, **options), max_epochs=2)
    assert_sent(strategy, 4 * up, server=4 * np.broadcast_to(down, 3).sum())


@pytest.mark.filterwarnings("ignore:.*not finite")
@pytest.mark.parametrize("name", ["fedsa", "fedgen", "ifca", "fedrc", "ferret", "dynamic-reduction", "flexlora"])
def test_a_dropped_client_uploads_nothing(name):
    options, up, _ = DIRECTIONS[name]
    strategy = named(name, num_clients=3, local_steps=2, on_nonfinite="drop", **options)

    def spoil(*_):
        if not strategy.joint_batch.is_last_of_round:
            strategy.bank.rows.matrix[1] = torch.nan

    train(strategy, max_epochs=2, callbacks=[LambdaCallback(on_train_batch_end=spoil)])
    np.testing.assert_array_equal(strategy.exchange.sent_bytes, 4 * up * np.array([1, 0, 1]))
