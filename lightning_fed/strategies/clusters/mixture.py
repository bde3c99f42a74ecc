"""The base of federated expectation maximization: every client trains all models, each on the samples that it explains.

Shapes: B = samples of a minibatch, K = clusters, Y = classes, G = components of the input density (1 without one),
d = size of an input's embedding (0 without one).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor, nn

from lightning_fed.checks import check_choice
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.plan.phases import MAIN, Phase
from lightning_fed.module_state.snapshot import Snapshot
from lightning_fed.second_pass import MissingForward, on_unchanged_batch, without_metrics
from lightning_fed.strategies.clusters.clustered import ClusteredStrategy
from lightning_fed.strategies.personalized.head import Head, Patterns, Tap
from lightning_fed.strategies.personalized.label_check import check_labels
from lightning_fed.strategies.personalized.step_changes import substituted

Reader = Callable[[Mapping[str, Tensor]], Tap]  # from a model to its features and logits on the current minibatch


class MixtureStrategy(ClusteredStrategy):
    """Base class of mixtures of classifiers. Responsibilities always come from the models that a client received.

    Args:
        head: the linear classifier; by default the output layer.
        label_key: the position or key of the labels in a minibatch, if it has several integer vectors.
        predict_with: evaluate each client's ``"mixture"``, or only its heaviest ``"cluster"``, which is exported.
        **clustered: see :class:`~lightning_fed.strategies.clusters.clustered.ClusteredStrategy`.

    Attributes:
        averages_by_membership: whether a client counts for a model in proportion to its weight of that model.
    """

    averages_by_membership = False

    def __init__(
        self,
        *,
        head: Patterns = None,
        label_key: int | str | None = None,
        predict_with: Literal["mixture", "cluster"] = "mixture",
        **clustered: Any,
    ) -> None:
        check_choice("predict_with", predict_with, "mixture", "cluster")
        super().__init__(**clustered)
        self.head, self.predict_with = Head(head, label_key), predict_with
        self.extra_models = [f"cluster_{k}" for k in range(1, self.num_clusters)]

    # -------------------------------------------------------------------------------------- what an algorithm writes

    def embed(self, batch: Any, read: Reader) -> Tensor:
        """The embeddings z of the inputs, float64 ``[B, d]``."""
        return torch.empty(0)

    def log_prior(self, omega: Tensor, z: Tensor) -> Tensor:
        """The components' unnormalized log weights before the label is seen, broadcastable to ``[B, G, K]``."""
        return omega.log().view(1, 1, -1)

    def log_likelihood(self, log_p: Tensor, y: Tensor) -> Tensor:
        """How well each model explains each label, ``[B, K]``, from its log probability."""
        return log_p

    def sums(self, q: Tensor, y: Tensor, z: Tensor) -> Tensor:
        """The ``num_sums`` statistics for the server, summed over a minibatch with responsibilities ``[B, G, K]``."""
        return q.new_zeros(0)

    def maximize(self, sums: Tensor) -> None:
        """Update the server's other state from the flattened :meth:`sums` of all contributors' samples."""

    # ------------------------------------------------------------------------------------------------------- E-step

    def read(self, batch: Any, step: Callable[[], Any] | None, model: Mapping[str, Tensor]) -> Tap:
        """A model's features and logits on a minibatch, in evaluation mode."""
        module, state = self._connected_module, Snapshot()
        if self.bank.rows.is_stacked:  # a vectorized step changes only metrics, and buffers, of which it gets copies
            model = {**{name: each for name, each in module.named_buffers() if each.dtype == torch.int64}, **model}
        else:
            state.add(module)
        try:
            with without_metrics(module, self.bank.own.hooks.repeated_pass(), thaws=True), substituted(module, model):
                return self.head.read(module, batch, step=step)
        finally:
            state.restore()

    def predictions(self, read: Reader) -> tuple[Tensor, Tap]:
        """The log probabilities of all server models ``[B, K, Y]``, and the first model's output."""
        taps = [read(self.cluster_state_dict(k)) for k in range(self.num_clusters)]
        return torch.stack([tap.logits for tap in taps], dim=1).double().log_softmax(dim=-1), taps[0]

    def responsibilities(self, batch: Any, omega: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """q ``[B, G, K]``, which sums to 1 for each sample, the labels and the embeddings."""
        read = partial(self.read, batch, None)
        log_p, tap = self.predictions(read)
        y, z = self.head.labels(batch, tap), self.embed(batch, read)
        of_labels = log_p.gather(2, y.view(-1, 1, 1).expand(-1, self.num_clusters, 1)).squeeze(2)
        joint = self.log_prior(omega.to(log_p.device), z) + self.log_likelihood(of_labels, y).unsqueeze(1)
        return joint.flatten(1).softmax(dim=1).view_as(joint), y, z

    def expect(self, client: int) -> Tensor:
        """Set a client's ``omega`` to its mean responsibilities; returns its :meth:`sums`, flattened."""
        omega = self.omega[self.bank.slot(client)]

        def of_batch(module: nn.Module, batch: Any) -> Tensor:
            q, y, z = self.responsibilities(batch, omega)
            return torch.cat([q.sum(dim=0).flatten(), self.sums(q, y, z).flatten()]) / len(y)

        own = None
        with suppress(MissingForward):  # training_step has skipped all its minibatches
            (own,) = self.each_client(of_batch, clients=[client])
        means = self.federation.ranks.of_client.of_first(lambda: own)  # replicas differ in BatchNorm statistics
        if means is None:
            return omega.new_zeros(self.num_sums)
        omega.copy_(means[: omega.numel()].view_as(omega))
        return means[omega.numel() :].to(omega.device) * len(self.shards[client])

    def adapt(self) -> None:
        for client in self.exchange.share_of(np.arange(self.federation.num_trained, self.num_clients)).tolist():
            self.omega[self.bank.slot(client)] = 1 / self.omega[0].numel()
            for _ in range(self.finetune_epochs):
                self.expect(client)

    # ---------------------------------------------------------------------------------------- what the engine calls

    def prepare(self, module: nn.Module) -> None:
        self.head.find(module, needs_body=False, kind="classifier")
        self.head.check_classifier(allows_binary=True)
        check_labels(self, self.head)
        super().prepare(module)

    def training(self) -> list[Phase]:
        return [Phase(f"cluster {k}", model=name) for k, name in enumerate((MAIN, *self.extra_models))]

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        super().start_round(rows, buffers, exchange)
        for k, name in enumerate((MAIN, *self.extra_models)):
            for client in exchange.share_of(self.cohort).tolist():
                self.send(k, client, self.models_named(name))

    def context(self, clients: Sequence[int], slots: slice | list[int]) -> dict[str, Tensor]:
        return {"omega": self.omega[slots]}

    def run_training_step(self, step: Callable[[], Any], batch: Any, context: dict[str, Tensor]) -> Any:
        w = self.responsibilities(batch, context["omega"])[0].sum(dim=1)[:, self.joint_batch.phase, None]

        def weighted(features: Tensor, logits: Tensor) -> Tensor:
            """The same logits, with each sample's gradient multiplied by its responsibility."""
            return logits.detach() + w.to(logits.dtype) * (logits - logits.detach())

        with self.head.tapped(weighted):
            return step()

    def server_step(self, rows: Tensor) -> None:
        """The local steps have used the old ``omega`` and server state, so the E-step can follow them."""
        exchange, sums = self.exchange, self.omega.new_zeros(self.num_sums)
        for client in exchange.share_of(self.contributors).tolist():
            sums += self.expect(client)
        beside = 8 * (self.omega[0].numel() + self.num_sums)
        exchange.count_upload(self.contributors, self.num_clusters * self.bank.row_bytes + beside)
        if self.num_sums:
            self.maximize(exchange.sum(sums))
        models = [self.models_named(name) for name in (MAIN, *self.extra_models)]
        self.update_clusters(models, by_membership=self.averages_by_membership)

    def _export_warning(self) -> tuple[int, str] | None:
        if self.predict_with == "cluster" or self.num_clusters == 1:
            return super()._export_warning()
        return 0, (
            f"{type(self).__name__} predicts with a mixture of {self.num_clusters} models, but a client's exported "
            "model is only its heaviest component, so the logged metrics do not apply to it. Train with "
            "predict_with='cluster' to evaluate that component, or use trainer.predict with ClientLoaders."
        )

    def run_evaluation_step(self, step: Callable[[], Any], batch: Any, client: int) -> Any:
        if self.predict_with == "cluster":
            return step()
        step = on_unchanged_batch(step, batch)
        read, calls = partial(self.read, batch, step), []
        log_p = self.predictions(read)[0]
        prior = self.log_prior(self.omega[self.bank.slot(client)].to(log_p.device), self.embed(batch, read))
        mixture = (prior.logsumexp(dim=1).log_softmax(dim=1).unsqueeze(2) + log_p).logsumexp(dim=1)

        def mixed(features: Tensor, logits: Tensor) -> Tensor:
            calls.append(features)
            if len(calls) > 1 and not torch.equal(features, calls[0]):
                raise ValueError(
                    "The evaluation step calls the network on several inputs, but a mixture is computed for one. Call "
                    "it once, or set predict_with='cluster'."
                )
            return (mixture.diff(dim=-1) if self.head.is_binary else mixture).to(logits.dtype)

        with self.head.tapped(mixed):
            return step()
