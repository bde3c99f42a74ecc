"""The base of methods that average a classifier's weights and know its linear head and each client's label counts.

Shapes: C = clients on this rank that have rows, K = classes, d = features, P = parameters.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

import numpy as np
from torch import Tensor, nn
from torch.nn.functional import one_hot

from lightning_fed._lightning import LightningModule
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.federation.plan.sampler import ClientBatchSampler
from lightning_fed.strategies.personalized.head import Head, Patterns
from lightning_fed.strategies.personalized.label_check import check_labels
from lightning_fed.strategies.server.server import ServerStrategy


class ClassAwareStrategy(ServerStrategy):
    """FedAvg with access to the head and the label counts. Like all per-client state, these rule out ``privacy``.

    Args:
        head: the linear classifier, whose input are the features; by default the output layer.
        label_key: the position or key of the labels in a minibatch, if it has several integer vectors.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.

    Attributes:
        label_counts: training samples per class ``[C, K]``; zero until the client first trains.
        allows_binary: whether the method accepts a head with one logit for two classes.
    """

    own: Sequence[str] = ("label_counts",)
    client_means: ClassVar[Mapping[str, str]] = {}
    allows_binary = False
    label_counts: Tensor
    _outdated: frozenset[int] = frozenset()  # clients whose data has been loaded since their labels were counted

    def __init__(self, *, head: Patterns = None, label_key: int | str | None = None, **server: Any) -> None:
        super().__init__(**server)
        self.head = Head(head, label_key)

    def server_step(self, rows: Tensor) -> None:
        self.move_to(self.upload(rows))

    def after_averaging(self) -> None:
        """What the server does once it has the round's global model and its buffers."""

    # ---------------------------------------------------------------------------------------------- what it is given

    @property
    def num_classes(self) -> int:
        """K."""
        return self.head.num_classes

    def head_in(self, row: Tensor) -> tuple[Tensor, Tensor]:
        """The head's weight ``[..., K, d]`` and bias ``[..., K]`` in models ``[..., P]``; zeros if it has no bias."""
        named = self.parameters_in(row)
        weight, *bias = (named[name] for name in self.head.names)
        return weight, bias[0] if bias else weight.new_zeros(weight.shape[:-1])

    def server_random(self, *key: int) -> np.random.Generator:
        """Random numbers that depend only on the seed and the key."""
        return np.random.default_rng(derive_seed(Stream.SERVER, self.seed, *key))

    def step_random(self, client: int) -> np.random.Generator:
        """Random numbers for a client's current minibatch."""
        key = self.seed, self.round, client, self.joint_batch.index
        return np.random.default_rng(derive_seed(Stream.LOCAL_STEP, *key))

    def count_labels(self, clients: np.ndarray) -> None:
        """Fill in the label counts of those of some clients (sorted, of any rank) that have none yet."""
        seen = Counter[int | None]()

        def shares(module: LightningModule, batch: Any) -> Tensor:
            labels = self.head.labels(batch)
            seen[self.bank.bound] += len(labels)
            if labels.min() < 0 or labels.max() >= self.num_classes:
                raise ValueError(
                    f"The head has {self.num_classes} outputs, but labels range from {int(labels.min())} to "
                    f"{int(labels.max())}. Set head= to the classifier, and label_key= to the class indices."
                )
            return one_hot(labels, self.num_classes).double().mean(dim=0)

        # A resumed site may have other samples. Each count is rounded, which bounds the error of their sum.
        # A stream without a length has a shard of one, so its samples are counted here.
        totals = zip(self.label_counts.sum(dim=1).tolist(), (len(self.shards[k]) for k in self.bank.present))
        is_counted = [total and (size == 1 or abs(total - size) <= self.num_classes / 2) for total, size in totals]
        own = self.exchange.share_of(clients).tolist()
        new = [client for client in own if client in self._outdated or not is_counted[self.bank.slot(client)]]
        self._outdated -= {*new}
        for client, share in zip(new, self.each_client(shares, clients=new) if new else ()):
            size = len(self.shards[client]) if len(self.shards[client]) > 1 else seen[client]
            self.label_counts[self.bank.slot(client)] = (share * size).round()

    # ---------------------------------------------------------------------------------------- what the engine calls

    def prepare(self, module: nn.Module) -> None:
        self.head.find(module, needs_body=False, kind="classifier")
        self.head.check_classifier(allows_binary=self.allows_binary)
        check_labels(self, self.head)
        if len(self.head.names) < len([*self.head.linear.parameters()]):
            raise ValueError(
                f"{type(self).__name__} needs a whole trainable layer as head, but got only {self.head.names}. Name "
                "the layer with head=, and unfreeze its weight and bias."
            )
        super().prepare(module)

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        return zeros.new_zeros(self.num_classes) if name == "label_counts" else super().initial_state(name, zeros)

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        if not {*self.head.names} <= {layer.name for layer in self.bank.shared_layers}:
            raise ValueError(f"{type(self).__name__} averages {self.head.names}. Remove them from own_parameters.")
        super().setup_algorithm(rows, exchange)

    def make_sampler(self, loader: Any, **plan: Any) -> ClientBatchSampler:
        trainer: Any = self._connected_module.trainer
        is_saved_data = trainer.ckpt_path and not trainer.reload_dataloaders_every_n_epochs
        self._outdated = frozenset(() if is_saved_data else range(self.num_clients))
        return super().make_sampler(loader, **plan)

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        super().start_round(rows, buffers, exchange)
        self.count_labels(self.cohort)

    def start_phase(self, phase: str, rows: Tensor, exchange: Exchange) -> None:
        super().start_phase(phase, rows, exchange)
        self.count_labels(self.cohort_in(phase))

    def mix(self, rows: Tensor, exchange: Exchange) -> None:
        super().mix(rows, exchange)
        if not (self.bank.buffers.width and self.float_buffers == "mix"):
            self.after_averaging()

    def mix_buffers(self, buffers: Tensor, exchange: Exchange) -> None:
        super().mix_buffers(buffers, exchange)
        self.after_averaging()
