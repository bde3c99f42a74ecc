"""Runs evaluation steps with the clients' own models, and keeps what each client logs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor

from lightning_fed._lightning import LightningModule, rank_zero_warn
from lightning_fed.federation.algorithm import Algorithm
from lightning_fed.federation.clients.logs import ClientLogs, forked
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.sources.loaders import batch_size_of
from lightning_fed.federation.rounds.metric_states import MetricStates, value_here

WATCHED_BATCHES = 8  # of a Trainer call


class ClientSteps:
    """Evaluates the clients of a rank sequentially.

    Attributes:
        client: the client whose data the current step reads; on common data, the one whose model it evaluates.
    """

    def __init__(self, federation: Federation, module: LightningModule) -> None:
        self.federation, self.module = federation, module
        self.client: int | None = None
        self.metrics = MetricStates(module, pools=federation.policy.evaluate in ("personal", "clients"))
        self.loaders_of: dict[str, set[str]] = {}  # see `ClientLogs`
        self._logs: dict[int, ClientLogs] = {}
        self._watches_left = WATCHED_BATCHES
        self._samples: Counter[int] = Counter()  # of the current loader, by client
        self._models: Tensor | None = None  # of clients, where an algorithm has others than the rows

    def evaluate(self, clients: Sequence[int], step: partial[Any], suffix: str) -> Any:
        """Run a step of Lightning's loop, whose first argument is the batch, for each client; returns the last output.

        Args:
            clients: whose models.
            step: with its arguments.
            suffix: of the loader's logged names.
        """
        output, watched = None, partial(self._call_watched, self.client is None and self.federation.num_clients > 1)
        if not self._logs and self.module.trainer.validating and self.module.trainer.state.fn == "fit":
            self._warn_of_swap()
        with self._restored(clients[0]):
            for client in clients:
                is_watched = client == clients[0] and self._watches_left
                self.client, call = client, watched if is_watched else self._call
                with self._shown(client), self._logging(client, step.args[0], suffix):
                    output = call(step, client)
        if self.federation.policy.evaluate != "both":
            together = ClientLogs(self.module, on_step=False, on_epoch=True)
            for client in clients:
                together.take_step_of(self._logs[client], client)
            together.publish_step()
        return output

    def _call_watched(self, is_common: bool, step: partial[Any], client: int) -> Any:
        from lightning_fed.federation.rounds.evaluation_sums import watching_sums

        self._watches_left -= 1
        return watching_sums(self.module, self.federation.policy.evaluate, is_common, partial(self._call, step, client))

    def _warn_of_swap(self) -> None:
        federation = self.federation
        if federation.has_bank and federation.consensus.is_shown and federation.bank.is_written():
            rank_zero_warn(
                "Validation has changed weights or buffers of the consensus model, as swapping in a moving average "
                "does, but clients' models are scored without that change. Swap inside validation_step, or use "
                "evaluate='consensus'."
            )

    def run(self, client: int, step: partial[Any], suffix: str = "") -> None:
        """Run an additional step with a client's model."""
        with self._bound(client), self._logging(client, step.args[0], suffix):
            self._call(step, client)

    def predict(self, client: int, step: partial[Any]) -> Any:
        """Run a step with a client's model, without capturing its logs."""
        self.client = client
        with self._bound(client):
            output = self._call(step, client)
        self.client = None
        return output

    @contextmanager
    def _logging(self, client: int, batch: Any, suffix: str) -> Iterator[None]:
        """Inside, ``self.log`` and the module's metrics count a batch for one client."""
        if client not in self._logs:
            self._logs[client] = ClientLogs(self.module, on_step=False, on_epoch=True, loaders_of=self.loaders_of)
        logs = self._logs[client]
        with self.metrics.of_client(client, logs), logs.capture(batch, suffix):
            yield
        self._samples[client] += self.batch_size(client, batch)

    def batch_size(self, client: int, batch: Any) -> int:
        """Of a client's latest step."""
        return int(self._logs[client].batch_size or batch_size_of(batch))

    def end_loader(self) -> None:
        """Compute the metrics that clients have logged."""
        needs_model = self.metrics.may_read_model()
        for client, logs in self._logs.items():
            if any(entry.metric_attribute for entry in logs.entries.values()):
                with self._bound(client) if needs_model else nullcontext(), self.metrics.swapped(client):
                    logs.settle_metrics(value_here, self._samples.get(client, 1))
        self._samples.clear()

    def take_values(self) -> list[tuple[int, str, float, float, str]]:
        """The client, name, value, weight and reduction of what this rank's clients have logged since the last call."""
        self.end_loader()
        forks = self.federation.policy.evaluate != "both"  # else the consensus model has Lightning's second name
        values = [
            (client, each, float(value), float(entry.weight), entry.reduction)
            for client, logs in self._logs.items()
            for name, entry in logs.entries.items()
            if entry.metric_attribute is None and (value := entry.result()).numel() == 1
            for each in ([name, forked(name, "epoch")] if forks and entry.also_on_step else [name])
        ]
        self._logs = {}
        self.metrics.clear()
        return values

    def forget_models(self) -> None:
        """Call after an evaluation, since training changes the models."""
        self._models = None

    def _has_model(self, client: int) -> bool:
        """False for a held-out client, and for all before a fit: the module is evaluated as it is."""
        return self.federation.has_bank and client < self.federation.num_clients

    def _model_of(self, client: int) -> Model:
        """The weights that the algorithm wants to be evaluated for a client."""
        bank, algorithm = self.federation.bank, self.federation.algorithm
        if (personal := algorithm.personal_model(client)) is not None:
            return personal
        row, buffers = (rows.matrix[bank.slot(client)] for rows in (bank.rows, bank.buffers))
        if type(algorithm).client_models is not Algorithm.client_models:
            if self._models is None:
                self._models = algorithm.client_models(self.federation.rows)
            row = torch.cat([self._models[bank.slot(client)].to(row), row[bank.num_shared :]])
        return Model(row, buffers)

    @property
    def _shares_attributes(self) -> bool:
        """Whether only weights are swapped. Each sample is then evaluated once, so steps may collect their outputs."""
        return self.federation.policy.evaluate == "personal" and not self.federation.bank.own.frozen()

    def _call(self, step: partial[Any], client: int) -> Any:
        algorithm = self.federation.algorithm
        return algorithm.run_evaluation_step(step, step.args[0], client) if self._has_model(client) else step()

    @contextmanager
    def _bound(self, client: int) -> Iterator[None]:
        with self._restored(client), self._shown(client):
            yield

    def _restored(self, client: int) -> AbstractContextManager[None]:
        """What steps inside write to the module reaches no client, and the earlier model is bound afterwards."""
        if not self.federation.has_bank:
            return nullcontext()
        bank = self.federation.bank
        return (
            bank.without_traces() if self._has_model(client) and not self._shares_attributes else bank.own.unnoticed()
        )

    def _shown(self, client: int) -> AbstractContextManager[None]:
        if not self._has_model(client):
            return nullcontext()
        if not self._shares_attributes:
            self.federation.bank.bind_client(client)
        return self.federation.bank.showing(self._model_of(client))
