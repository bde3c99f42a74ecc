"""FedGen: the server learns a generator of features, on which clients also train (Zhu et al., ICML 2021)."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from lightning_fed.checks import check_counts, check_numbers
from lightning_fed.class_labels import per_class
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.distillation.feature_generator import BATCH_SIZE, FeatureGenerator
from lightning_fed.strategies.distillation.generator import initial_generator
from lightning_fed.strategies.distillation.teachers import TeacherStrategy
from lightning_fed.strategies.personalized.step_changes import with_term

DECAY = 0.98


class FedGenStrategy(TeacherStrategy):
    """The generator g learns features that the clients' heads classify correctly.

    Args:
        alpha: the weight of the head's cross-entropy on generated features; it decays by 0.98 per round.
        beta: the same for the KL divergence between the predictions for ``g(y)`` and for a real sample of class y.
        generator_steps: the server's Adam steps per round.
        **server: see :class:`~lightning_fed.strategies.personalized.class_aware.ClassAwareStrategy`.
    """

    shared = ("generator", "known")
    known: list[int]  # the classes that the generator has learned

    def __init__(self, *, alpha: float = 1.0, beta: float = 1.0, generator_steps: int = 50, **server: Any) -> None:
        check_numbers("[0, inf)", alpha=alpha, beta=beta)
        check_counts(generator_steps=generator_steps)
        super().__init__(**server)
        self.alpha, self.beta, self.generator_steps = alpha, beta, generator_steps

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        theta = initial_generator(self.num_classes, self.head.linear.in_features, self.server_random())
        self.generator, self.known = FeatureGenerator(theta.to(self.x), self.num_classes), []

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        super().start_round(rows, buffers, exchange)
        if self.known:
            exchange.count_download(self.cohort, self.generator.row.nbytes)

    def context(self, clients: Sequence[int], slots: slice | list[int]) -> dict[str, Tensor]:
        def of_client(random: np.random.Generator) -> tuple[Tensor, ...]:  # one feature per class, then a minibatch
            labels = np.concatenate([np.arange(self.num_classes), random.choice(self.known, BATCH_SIZE)])
            _, features, y = self.generator.draw(self.generator.row, labels, random)
            return features, y, torch.from_numpy(np.isin(labels, self.known)).to(features)

        drawn = [of_client(self.step_random(client)) for client in clients if self.known]
        return dict(zip(("features", "labels", "is_known"), map(torch.stack, zip(*drawn))))

    def run_training_step(self, step: Callable[[], Any], batch: Any, context: dict[str, Tensor]) -> Any:
        if not self.known:
            return step()
        output, tap, y = self.head.run(step, batch)
        K = self.num_classes
        logits = self.head.classify(context["features"].to(tap.features))
        log_q = logits[:K].detach().log_softmax(dim=1)[y]
        kl = (context["is_known"][y] * (log_q.exp() * (log_q - tap.logits.log_softmax(dim=1))).sum(dim=1)).mean()
        generated = cross_entropy(logits[K:], context["labels"][K:])
        return with_term(output, DECAY**self.round * (self.alpha * generated + self.beta * kl))

    def after_averaging(self) -> None:
        n = self.upload_label_counts()
        W, b = (per_class(self.collect(part).to(n), 1) for part in self.head_in(self.federation.rows))
        held = self.generator.learn(W, b, n, self.generator_steps, self.server_random(self.round))
        self.known = sorted({*self.known, *held})
