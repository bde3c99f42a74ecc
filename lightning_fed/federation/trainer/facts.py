"""What may be asked of a federated strategy: the federation's facts, and clients' data.

Shapes: C = clients on this rank that have rows, P = numbers in a row that algorithms see.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from operator import attrgetter
from typing import Any, Literal, cast

import numpy as np
import torch
from torch import Tensor

from lightning_fed._lightning import LightningModule
from lightning_fed.federation.algorithm import AUXILIARY
from lightning_fed.federation.checks.settings import listed_patterns
from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.plan.participation import Participation
from lightning_fed.federation.plan.phases import MAIN
from lightning_fed.federation.plan.randomness import Stream, derive_seed, seed_generators
from lightning_fed.federation.plan.sampler import ClientBatchSampler
from lightning_fed.federation.plan.virtual_clock import VirtualClock
from lightning_fed.federation.rounds.ends import move_clients
from lightning_fed.federation.steps.replicas import MeanOverReplicas
from lightning_fed.federation.steps.rules import LocalRule
from lightning_fed.federation.steps.vectorizable import CannotVectorize
from lightning_fed.federation.trainer.data_loading import DataLoading
from lightning_fed.federation.trainer.processes import FederationProcesses
from lightning_fed.second_pass import Measure, MissingForward, transferred


def of_federation(path: str, says: str = "") -> Any:
    """A property that reads and writes a field of ``self.federation``, or of one of its parts."""
    owner, _, name = f"federation.{path}".rpartition(".")
    read, owner_of = attrgetter(f"federation.{path}"), attrgetter(owner)
    return property(lambda self: read(self), lambda self, value: setattr(owner_of(self), name, value), doc=says)


class FederationFacts(FederationProcesses):
    """Properties and methods that algorithms, callbacks and users read; see there for the arguments.

    Attributes:
        fit: what runs the present fit.
    """

    fit: Fit
    _data_loading: DataLoading

    round: int = of_federation("position.round", "Rounds that are over.")
    joint_index: int = of_federation("position.joint_index", "Joint steps that are done in the present round.")
    seed: int = of_federation("seed", "Of all streams; a resumed run goes on with that of the run that it resumes.")
    cohort: np.ndarray = of_federation("cohort", "The clients of the present round, sorted, int64.")
    contributors: np.ndarray = of_federation("contributors", "Those of the cohort that were not dropped.")
    dropped: np.ndarray = of_federation("position.dropped", "Clients left out of the present round.")
    shards: list[np.ndarray] = of_federation("data.shards", "Of each client, the numbers of its samples.")
    participation: Participation = of_federation("participation", "The rule of the cohort.")
    clock: VirtualClock | None = of_federation("clock", "Simulated time.")
    exchange: Exchange = of_federation("exchange", "How the clients' rows meet.")
    bank: ClientBank = of_federation("bank", "The clients of this rank. Exists from the set-up of a fit on.")
    sampler: ClientBatchSampler = of_federation("sampler", "What plans the rounds.")
    joint_batch: JointBatch = of_federation("position.joint_batch", "This rank's minibatches of the joint step.")
    local_rules: list[LocalRule] = of_federation("rules", "Changes to the local step; callbacks may add some.")

    local_epochs: int = of_federation("policy.local_epochs")
    local_steps: int | None = of_federation("policy.local_steps")
    rounds_per_epoch: int | Literal["pass"] = of_federation("policy.rounds_per_epoch")
    optimizer_state_policy: str = of_federation("policy.optimizer_state")
    float_buffers: str = of_federation("policy.float_buffers")
    evaluate: str = of_federation("policy.evaluate")
    clients_per_step: int | Literal["auto", "heuristic"] = of_federation("policy.clients_per_step")
    rows_device: str = of_federation("policy.rows_device")
    on_nonfinite: str = of_federation("policy.on_nonfinite")

    @property
    def client_id(self) -> str | None:
        """The id of the client whose step is running, or its number as text if it has none; None between steps."""
        if "client_id" in vars(self):  # the user's own attribute
            return cast("str | None", vars(self)["client_id"])
        fit = self.fit
        if "evaluation" not in vars(fit):
            return None
        client = fit.evaluation.client
        if fit.is_within_joint_step and client is None:
            if (local := fit.joint_step.local).logs.of_wave:
                raise CannotVectorize("reads strategy.client_id, which differs between clients")
            client = None if local.part is None else local.part.client
        return None if client is None else fit.evaluation.id_of(client)

    @client_id.setter
    def client_id(self, value: Any) -> None:
        vars(self)["client_id"] = value

    def client_metrics(self) -> dict[str, dict[str, Any]]:
        """The latest validation and test results by logged name and client id, equal on all ranks.

        With ``cross_evaluate``, ``<name>/matrix`` holds the values by the id of the model and then of the data.
        """
        return copy.deepcopy(self.fit.client_metrics)

    def cohort_in(self, phase: str) -> np.ndarray:
        """The clients that train in a phase of the present round, sorted, int64."""
        return dict(zip(self.federation.algorithm.phases, self.federation.cohorts_of(self.round)))[phase]

    @property
    def auxiliary_model(self) -> Any:
        """The module that ``auxiliary_module`` has returned."""
        return getattr(self.lightning_module, AUXILIARY)

    def models_named(self, name: str = MAIN) -> Model:
        """One model of each client of this rank, as views ``[C, P]`` and ``[C, B]`` that may be written."""
        return self.federation.state.models[name]

    def model_of(self, client: int, name: str = MAIN) -> Model:
        """A copy of one model of a client of this rank."""
        return Model(*(matrix[self.bank.slot(client)].clone() for matrix in self.models_named(name)))

    def parameters_in(self, row: Tensor) -> dict[str, Tensor]:
        """Views of the parameters in a row ``[..., P]``, by name; it may end before the personalized ones."""
        layers = self.bank.layers if row.shape[-1] == self.bank.rows.width else self.bank.shared_layers
        parts = row.split([layer.size for layer in layers], dim=-1)
        return {layer.name: part.view((*row.shape[:-1], *layer.shape)) for layer, part in zip(layers, parts)}

    def buffers_in(self, buffers: Tensor) -> dict[str, Tensor]:
        """The same for float buffers ``[B]``."""
        layers = self.bank.buffer_layers
        parts = buffers.split([layer.size for layer in layers])
        return {layer.name: part.view(layer.shape) for layer, part in zip(layers, parts)}

    def columns(self, patterns: str | Sequence[str]) -> list[slice]:
        """Where the parameters that some patterns name are in a row that algorithms see, as few slices as possible.

        ``for place in self.columns("encoder.*"): exchange.mix_(rows[:, place], W)``

        Raises:
            ValueError: for a pattern that matches no parameter, with the nearest names.
        """
        return self.bank.columns(listed_patterns(patterns))

    def minibatch_mean(self, values: Tensor) -> Tensor:
        """In a local step, the differentiable mean of ``[samples, ...]`` over a minibatch, which ranks may share."""
        group, local = self.federation.ranks.replicas, self.fit.joint_step.local
        mean = values.mean(dim=0)
        if group is None or local.part is None:
            return mean
        pending = self.federation.sharding.pending_weight(weight := local.passes.weight)
        return MeanOverReplicas.apply(mean * (weight / pending if weight else 1), pending, group)

    def labels_of(self, client: int) -> np.ndarray:
        """The classes of a client's training samples, int64 ``[samples]``.

        Raises:
            ValueError: if the training data has no integer labels.
        """
        return self._data_loading.labels_of(client)

    def each_client(
        self,
        function: Measure,
        rows: Tensor | None = None,
        clients: Sequence[int] | None = None,
        buffers: Tensor | None = None,
    ) -> Tensor:
        """The mean of a function over the training samples of each client that has a row, ``[C, ...]``.

        The module is each client's, or that of the given rows, in evaluation mode; logs, metrics, buffers, gradients
        and random numbers stay as they are.

        Args:
            function: of the module and a minibatch; a number or a tensor.
            rows: models ``[C, P]`` in the place of the clients' own, or one ``[P]`` for all of them.
            clients: some of them alone, in this order.
            buffers: float buffers (BatchNorm statistics) ``[B]`` or ``[C, B]`` in the place of the clients' own.

        Raises:
            RuntimeError: inside a local step, where the module is the client that takes it.
        """
        from lightning_fed.federation.rounds.client_pass import each_client

        if self.fit.has_joint_step and self.fit.joint_step.local.part is not None:
            raise RuntimeError(
                "each_client cannot be called during a local step. Call it before or after, for example in "
                "start_round, mix or server_step."
            )
        clients = self.bank.present if clients is None else clients
        return each_client(
            self.federation, self._connected_module, function, rows, clients, self._minibatches_of, buffers
        )

    def _minibatches_of(self, client: int, batch_size: int | None = None) -> Iterator[tuple[Any, int]]:
        """One pass over a client's training data, on the device, with the size of each minibatch."""
        if self.fit.has_joint_step:
            self.fit.joint_step.hooks.are_bypassed = True
        for batch, size in self._data_loading.minibatches_of(client, batch_size or self.sampler.work.batch_size):
            yield transferred(self._connected_module, batch), size

    def ask_clients(self, clients: np.ndarray, function: Measure, model: Tensor) -> np.ndarray:
        """A number of each of some clients, float64 ``[clients]``, equal on every rank; a collective call.

        For rules of the cohort, which ask before a round whom to take. Other clients are not evaluated.

        Args:
            clients: whom to ask, sorted.
            function: see :meth:`each_client`. A client gets NaN if it returns None for all of its minibatches.
            model: which they evaluate, ``[P]``.
        """
        values = torch.zeros(self.num_clients, dtype=torch.float64)
        with self._asking(clients) as (mine, buffers):
            values[mine] = torch.nan
            for client in mine:
                with suppress(MissingForward):
                    (values[client],) = self.each_client(function, model, [client], buffers).to(values)
        return self.exchange.sum(values).numpy()[clients]

    def ask_samples(self, clients: np.ndarray, function: Measure, model: Tensor, batch_size: int) -> list[np.ndarray]:
        """As :meth:`ask_clients`, but a number for each sample of an indexed dataset, in the order of the shards.

        Args:
            clients: whom to ask, sorted.
            function: maps the module and a minibatch to one number per sample, or to None, which gives NaN.
            model: which they evaluate, ``[P]``.
            batch_size: samples in each of these minibatches.

        Raises:
            ValueError: if the function returns another shape.
        """
        from lightning_fed.federation.rounds.client_pass import each_client

        module, sizes = self._connected_module, [len(self.shards[client]) for client in clients]
        values = torch.zeros(sum(sizes), dtype=torch.float64)
        of_client = dict(zip(clients.tolist(), values.split(sizes)))

        def load(client: int) -> Iterator[tuple[Any, int]]:
            seed_generators(derive_seed(Stream.DATA, self.seed, self.round, client, -1), module.device)
            batches = self._minibatches_of(client, batch_size)
            for (batch, size), out in zip(batches, of_client[client].split(batch_size)):
                yield (batch, out), size

        def record(module: LightningModule, loaded: tuple[Any, Tensor]) -> float:
            with self.precision_plugin.forward_context():
                losses, out = function(module, loaded[0]), loaded[1]
            found = torch.full_like(out, torch.nan) if losses is None else torch.as_tensor(losses).detach()
            if found.numel() != len(out):
                raise ValueError(
                    f"The loss of {len(out)} samples has shape {list(found.shape)}. Return one value per sample, for "
                    "example with reduction='none'."
                )
            out.copy_(found.flatten())
            return 0.0

        with self._asking(clients) as (mine, buffers):
            each_client(self.federation, module, record, model, mine, load, buffers)
        return [part.numpy() for part in self.exchange.sum(values).split(sizes)]

    @contextmanager
    def _asking(self, clients: np.ndarray) -> Iterator[tuple[list[int], Tensor | None]]:
        """Inside, the clients have rows. Yields those of this rank, and the float buffers for them to use."""
        if not self.bank.keeps_rows:
            move_clients(self.federation, clients)
        # Rows that were given out just now hold no statistics yet.
        yield self.exchange.share_of(clients).tolist(), self.bank.consensus[1] if self.float_buffers == "mix" else None
        self.bank.bind_consensus()  # for whom looks at the module between rounds

    def next_position(self) -> tuple[int, int]:
        """The round that the federation has reached, and how many of its joint steps are done."""
        return self.round, self.joint_index

    def refresh_consensus(self) -> None:
        """Make the module the consensus model of the rows as they are now; a collective call."""
        self.federation.consensus.refresh()

    def consensus_distance(self) -> float:
        """``sqrt(mean_i ||x_i - x_bar||^2)`` over all clients' parameters, x_bar their mean; a collective call.

        Of clients that keep no rows: over the last cohort, as it was when its round ended. With fault tolerance:
        over this rank's clients, around the consensus model that this rank has.
        """
        return self.federation.consensus.distance()
