"""How far clients disagree, how far a round moves them, and what it costs: logged every round, drawn at the end.

Shapes: N = clients, K = classes, P = trainable parameters.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor

from lightning_fed._lightning import Callback, LightningModule, Trainer, TrainerFn, rank_zero_info
from lightning_fed.callbacks.federation.federation_plots import (
    AGGREGATED,
    JOINED,
    LEFT,
    OFFLINE,
    TRAINED,
    Points,
    draw_bytes,
    draw_labels,
    draw_matrices,
    draw_participation,
    draw_progress,
    draw_timeline,
    draw_topology,
    label_clients,
    raster_of,
)
from lightning_fed.callbacks.federation.federation_summary import FederationSummary
from lightning_fed.callbacks.figures import figure_directory, save_figure, writes_files
from lightning_fed.checks import check_counts, check_flags, check_paths, given
from lightning_fed.federation.algorithm import Arrival, RoundFacts
from lightning_fed.federation.clients.columns import Columns
from lightning_fed.federation.strategy import FederatedStrategy

if TYPE_CHECKING:
    from matplotlib.figure import Figure

# Beyond this, a client has less than a row of pixels in the picture of who trained when.
RECORDED_CLIENTS = 1000


class FederationMonitor(Callback):
    """Logs per-round metrics of federated training and plots the run.

    These metrics are logged after each round's communication, regardless of ``log_every_n_steps``. They go to all
    loggers and, as float32, to ``EarlyStopping``, ``ModelCheckpoint`` and the progress bar:

    * ``fed/round``: rounds completed; ``fed/cohort_size``: clients that took part in this one;
    * ``fed/consensus_distance``: ``sqrt(mean_i ||x_i - x_bar||^2)``, x_bar the mean of all client models (only the
      cohort's if idle clients keep no model; see ``Algorithm.keeps_rows``);
    * ``fed/bytes_sent``: cumulative bytes sent by the clients and the server, as counted by the algorithm;
    * ``fed/update_norm``: how far the consensus model has moved since the last logged round, in the 2-norm;
    * with a server, ``fed/update_coherence``: ``||sum_k u_k||^2 / sum_k ||u_k||^2``, where u_k is the update of client
      k. It equals the cohort size if all updates are equal, 1 if the updates are orthogonal, 0 if they cancel. Without
      a server it is logged only with ``max_update_norm`` or an attack;
    * with a virtual clock, ``fed/virtual_seconds``: simulated time; ``fed/training_seconds``: total local training time
      of all clients;
    * algorithm-specific metrics (:meth:`~lightning_fed.federation.algorithm.Algorithm.round_facts`), for example
      ``fed/live_nodes`` in MoDeST.

    Rank zero saves ``labels.png`` (label distribution) and ``topology.png`` (up to 200 clients) when training begins.
    When it ends, it saves ``progress.png`` (validation accuracy and consensus distance over rounds), ``bytes.png``
    (accuracy against bytes sent) and, unless all clients took part in all rounds, ``participation.png`` (clients per
    round, up to 1,000 clients). Asynchronous strategies add ``timeline.png`` (training intervals, model versions and
    staleness). Accuracies are the metrics with "acc" in their name that are known after a validation, except those that
    begin with "train"; where clients' own models are evaluated, their range is a band. Weights & Biases and TensorBoard
    also receive the plots. A resumed run draws its curves from the first round on. ``federation.json`` holds the data
    that ``lightning-fed report`` needs (see
    :class:`~lightning_fed.callbacks.federation.federation_summary.FederationSummary`). With ``cross_evaluate``,
    ``matrix.png`` shows each client's model on each client's data after ``fit``, ``validate`` and ``test``.

    Args:
        directory: output directory for the plots; by default ``federation`` in the logger's directory, or in the
            Trainer's ``default_root_dir`` if there is no logger.
        every_n_rounds: number of rounds between measurements. Each costs up to three averages over all clients and
            memory for one copy of the parameters.
        plots: whether to save plots.

    Raises:
        ValueError: if ``every_n_rounds`` is below 1, or (at setup) if the Trainer's strategy is not a federated one.
    """

    supports_sharding = True
    _is_sharded = False

    def __init__(self, directory: str | None = None, every_n_rounds: int = 1, plots: bool = True) -> None:
        check_paths(**given(directory=directory))
        check_counts(every_n_rounds=every_n_rounds)
        check_flags(plots=plots)
        self.directory = directory
        self.every_n_rounds = every_n_rounds
        self.plots = plots
        self.consensus_distances: Points = []
        self.accuracies: dict[str, Points] = {}
        # For each round, from 1, one number a client: what it did, as bits (see federation_plots).
        self.participation: dict[int, bytes] = {}
        # For each round, what has arrived at a server that does not wait.
        self.arrivals: dict[int, list[Arrival]] = {}
        self._model = torch.empty(0)
        self._images: Path | None = None
        self._summary: FederationSummary | None = None
        self._began = 0.0

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        federation_of(trainer, self)
        self._model = torch.empty(0)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        strategy = federation_of(trainer, self)
        model = strategy.consensus(strategy.bank.rows.matrix, strategy.exchange)
        self._is_sharded = strategy.federation.policy.shard_client
        self._model = self._model.to(model) if len(self._model) and not self._is_sharded else model.clone()

        def widen(columns: Columns) -> None:
            width = len(columns.widened(self._model, None))  # a server's model has no personalized parameters
            self._model = columns.widened(self._model, strategy.bank.consensus[0][:width])

        strategy.fit.growing_rows.observers.append(widen)
        self._forget_after(strategy.round)
        if any(len(each) != strategy.num_clients for each in self.participation.values()):  # sites have joined or left
            self.participation, self.arrivals = {}, {}
        if not self.plots or trainer.fast_dev_run:  # type: ignore[attr-defined]
            return
        self._images = figure_directory(trainer, "federation", self.directory)
        # On every rank: the first one may die, and leave the end to another.
        self._began, self._summary = time.monotonic(), FederationSummary.at_the_start(trainer, strategy)
        if writes_files(trainer):
            self._draw_setting(trainer, strategy, self._summary)
            self._summary.write(self._images)

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        strategy = federation_of(trainer, self)
        is_logged = (strategy.round + 1) % self.every_n_rounds == 0
        strategy.federation.consensus.measures_coherence = is_logged and strategy.joint_batch.is_last_of_round

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        strategy = federation_of(trainer, self)
        # The strategy's own callback comes first: rows are mixed and `strategy.round` counts this round.
        joint = strategy.joint_batch
        if not joint.is_last_of_round:
            return
        cohort = strategy.federation.cohort_of(joint.round)
        facts = strategy.round_facts(joint.round)
        if strategy.num_clients <= RECORDED_CLIENTS:
            self.participation[strategy.round] = deeds(strategy.num_clients, cohort, facts)
            self.arrivals[strategy.round] = list(facts.arrivals)
        if strategy.round % self.every_n_rounds:
            return
        metrics = self._measure(strategy, len(cohort), facts)
        for name, value in metrics.items():
            # As a value of this step, so that monitors see it in the validation that follows.
            pl_module.log(name, float(value), on_step=True, on_epoch=False, logger=False)
        step = trainer.fit_loop.epoch_loop._batches_that_stepped
        for logger in trainer.loggers:
            logger.log_metrics({"epoch": trainer.current_epoch, **metrics}, step=step)

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if trainer.state.fn == TrainerFn.VALIDATING:
            self._draw_matrices(trainer)
        if trainer.state.fn != TrainerFn.FITTING or trainer.sanity_checking:
            return
        strategy = federation_of(trainer, self)
        for name, value in accuracies_in(trainer).items():
            self.accuracies.setdefault(name, []).append((strategy.round, strategy.exchange.total_bytes, value))

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._model = torch.empty(0)
        if self._summary is not None and self._images is not None and writes_files(trainer):
            self._draw_outcome(trainer, federation_of(trainer, self), self._summary)
            self._draw_matrices(trainer)
            self._summary.write(self._images)
            rank_zero_info(f"Plots of the federation: {self._images}")
        self._images = self._summary = None

    def on_test_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._draw_matrices(trainer)

    def _draw_matrices(self, trainer: Trainer) -> None:
        if self.plots and (matrices := matrices_of(federation_of(trainer, self))):
            directory = self._images or figure_directory(trainer, "federation", self.directory)
            if writes_files(trainer):
                save_figure(trainer, directory, "fed/matrix", draw_matrices(matrices))

    def state_dict(self) -> dict[str, Any]:
        return {
            "consensus_distances": list(self.consensus_distances),
            "accuracies": {name: list(points) for name, points in self.accuracies.items()},
            "participation": dict(self.participation),
            "arrivals": {round: [tuple(arrival) for arrival in seen] for round, seen in self.arrivals.items()},
            # Of the last logged round: a run that is resumed within a later one cannot compute it.
            "model": torch.empty(0) if self._is_sharded else self._model.cpu(),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.consensus_distances = list(state_dict["consensus_distances"])
        self.accuracies = {name: list(points) for name, points in state_dict["accuracies"].items()}
        self.participation = dict(state_dict["participation"])
        self.arrivals = {round: [Arrival(*each) for each in seen] for round, seen in state_dict["arrivals"].items()}
        self._model = state_dict["model"]

    def _measure(self, strategy: FederatedStrategy, cohort_size: int, facts: RoundFacts) -> dict[str, float]:
        """The logged facts of a round that has just ended; a collective call."""
        sent = strategy.exchange.total_bytes
        numbers: dict[str, float] = {"round": strategy.round, "cohort_size": cohort_size, "bytes_sent": sent}
        if strategy.has_consensus:
            model = strategy.consensus(strategy.bank.rows.matrix, strategy.exchange).clone()
            numbers["update_norm"], self._model = norm_of_change(self._model, model, strategy), model
        if strategy.has_consensus and not strategy.federation.policy.secure_aggregation:
            numbers["consensus_distance"] = distance = strategy.consensus_distance()
            self.consensus_distances.append((strategy.round, sent, distance))
        numbers |= {**facts.numbers, **strategy.measure(strategy.exchange)}
        if (coherence := strategy.federation.consensus.coherence) is not None:
            numbers["update_coherence"] = coherence
        if strategy.clock is not None:
            numbers["virtual_seconds"] = strategy.clock.elapsed
            numbers["training_seconds"] = strategy.clock.training_seconds
        return {f"fed/{name}": value for name, value in numbers.items()}

    def _forget_after(self, round: int) -> None:
        """Drop what an earlier fit of this object did beyond the round from which this one starts."""
        self.consensus_distances = [point for point in self.consensus_distances if point[0] <= round]
        kept = {name: [point for point in points if point[0] <= round] for name, points in self.accuracies.items()}
        self.accuracies = {name: points for name, points in kept.items() if points}
        self.participation = {done: deeds for done, deeds in self.participation.items() if done <= round}
        self.arrivals = {done: seen for done, seen in self.arrivals.items() if done <= round}

    def _draw_setting(self, trainer: Trainer, strategy: FederatedStrategy, summary: FederationSummary) -> None:
        topology = getattr(strategy, "topology", None)
        if summary.label_counts is None:
            rank_zero_info(
                "FederationMonitor skips labels.png because the training dataset does not expose its labels."
            )
        else:
            self._save(trainer, "labels", draw_labels(np.array(summary.label_counts)))
        if summary.edges is not None and topology is not None:
            self._save(trainer, "topology", draw_topology(topology, strategy.num_clients))

    def _draw_outcome(self, trainer: Trainer, strategy: FederatedStrategy, summary: FederationSummary) -> None:
        summary.sent_bytes, summary.server_bytes = strategy.exchange.sent_bytes.tolist(), strategy.exchange.server_bytes
        if self.consensus_distances:
            self._save(trainer, "progress", draw_progress(self.accuracies, self.consensus_distances))
        if self.accuracies:
            self._save(trainer, "bytes", draw_bytes(self.accuracies, has_server=summary.server_bytes > 0))
        rounds = sorted(self.participation)
        deeds_RN = np.array([np.frombuffer(self.participation[round], dtype=np.uint8) for round in rounds])
        if (deeds_RN != TRAINED).any():
            raster, summary.rounds_per_column = raster_of(deeds_RN.T)
            summary.participation = ["".join(map(str, row)) for row in raster]
            self._save(trainer, "participation", draw_participation(rounds, raster, summary.rounds_per_column))
        if arrivals := [arrival for round in rounds for arrival in self.arrivals[round]]:
            summary.staleness = np.bincount([arrival.staleness for arrival in arrivals]).tolist()
            self._save(trainer, "timeline", draw_timeline(arrivals))
        evaluation = strategy.fit.evaluation
        for name, values in evaluation.of_clients.items():
            for client, value in values.items():
                if client < strategy.num_clients:
                    summary.client_metrics.setdefault(name, {})[str(client)] = value
                else:
                    summary.held_out_metrics.setdefault(name, {})[evaluation.id_of(client)] = value
        summary.matrices = matrices_of(strategy)
        summary.rounds, summary.seconds = strategy.round, time.monotonic() - self._began

    def _save(self, trainer: Trainer, name: str, figure: Figure) -> None:
        assert self._images is not None and self._summary is not None
        if self._summary.client_ids is not None:
            label_clients(figure, self._summary.client_ids)
        figure.suptitle(self._summary.title, fontsize=6 + figure.get_figwidth())
        save_figure(trainer, self._images, f"fed/{name}", figure)


def federation_of(trainer: Trainer, callback: Callback) -> FederatedStrategy:
    """The Trainer's federated strategy.

    Raises:
        ValueError: if it has another one.
    """
    if not isinstance(trainer.strategy, FederatedStrategy):
        raise ValueError(
            f"{type(callback).__name__} requires a federated strategy, but the Trainer's strategy is "
            f"{type(trainer.strategy).__name__}. Use, for example, Trainer(strategy=GossipStrategy(num_clients=8)), "
            "or remove the callback."
        )
    return trainer.strategy


def matrices_of(strategy: FederatedStrategy) -> dict[str, dict[str, dict[str, float]]]:
    """The results of ``cross_evaluate``, by metric."""
    results = strategy.fit.client_metrics if strategy.federation.policy.cross_evaluate else {}
    return {name.removesuffix("/matrix"): rows for name, rows in results.items() if name.endswith("/matrix")}


def accuracies_in(trainer: Trainer) -> dict[str, float]:
    """The metrics that measure accuracy on held-out data, as far as a name can tell."""
    return {
        name: float(value)
        for name, value in trainer.callback_metrics.items()
        if "acc" in name and not name.startswith("train")
    }


def deeds(num_clients: int, cohort: np.ndarray, facts: RoundFacts) -> bytes:
    """What each client did in a round, as bits of one byte."""
    did = np.zeros(num_clients, dtype=np.uint8)
    for deed, clients in (
        (TRAINED, cohort),
        (AGGREGATED, facts.aggregators),
        (JOINED, facts.joined),
        (LEFT, facts.left),
        (OFFLINE, facts.offline),
    ):
        did[np.asarray(clients, dtype=np.int64)] |= deed
    return did.tobytes()


def norm_of_change(before_P: Tensor, after_P: Tensor, strategy: FederatedStrategy) -> float:
    norm = torch.linalg.vector_norm((after_P - before_P.to(after_P.device)).float())
    return float(strategy.federation.over_shards(norm.double().square()).sqrt())
