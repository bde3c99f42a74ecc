"""FedFTG: the server fine-tunes the averaged model by data-free distillation (Zhang et al., CVPR 2022)."""

from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from lightning_fed.checks import check_counts, check_numbers
from lightning_fed.federation.clients.models import Model
from lightning_fed.strategies.distillation.generator import NOISE, diversity_loss, generate, initial_generator
from lightning_fed.strategies.distillation.network import check_inputs, checked_range, server_network
from lightning_fed.strategies.distillation.teachers import TeacherStrategy, classification_loss, disagreement, ensemble
from lightning_fed.strategies.untrained import trained_mask

BATCH_SIZE, STUDENT_STEPS = 50, 5


class FedFTGStrategy(TeacherStrategy):
    """A generator seeks inputs on which the global model and the clients' models disagree, and the former learns them.

    Args:
        iterations: generated minibatches per round; 0 is FedAvg.
        distill_lr: the learning rate of the global model's SGD steps.
        generator_lr: that of the generator's Adam steps.
        input_range: the smallest and the largest value of a generated input.
        **server: see :class:`~lightning_fed.strategies.personalized.class_aware.ClassAwareStrategy`.
    """

    shared, needs_whole_models = ("theta",), True
    theta: Tensor  # the generator; empty until the size of an input is known

    def __init__(
        self,
        *,
        iterations: int = 10,
        distill_lr: float = 0.01,
        generator_lr: float = 0.01,
        input_range: tuple[float, float] = (-1.0, 1.0),
        **server: Any,
    ) -> None:
        check_counts(0, iterations=iterations)
        check_numbers("(0, inf)", distill_lr=distill_lr, generator_lr=generator_lr)
        super().__init__(**server)
        self.iterations, self.distill_lr, self.generator_lr = iterations, distill_lr, generator_lr
        self.input_range = checked_range(input_range)

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        return zeros.new_zeros(0) if name == "theta" else super().initial_state(name, zeros)

    def on_train_start(self) -> None:
        super().on_train_start()
        check_inputs(self, self.input_range)

    def after_averaging(self) -> None:
        n, teachers = self.upload_label_counts(), self.collect_models()
        x, theta = self.federation.ranks.of_first(lambda: self.distill(teachers, n.to(self.root_device)))
        self.x, self.theta = x, theta.to(self.x)

    def distill(self, teachers: list[Model], n: Tensor) -> tuple[Tensor, Tensor]:
        """The fine-tuned global model and the generator, on the CPU; n are the teachers' label counts ``[S, K]``."""
        K, random, totals = self.num_classes, self.server_random(self.round), n.sum(dim=0).double().cpu().numpy()
        alpha, x = n / n.sum(dim=0).clamp(min=1), self.x.to(n, copy=True).requires_grad_()
        with server_network(self, self.input_range) as network:
            theta = self.theta if len(self.theta) else initial_generator(K, network.input_size, self.server_random())
            theta, student = theta.to(n, copy=True).requires_grad_(), Model(x, self.server_buffers)
            adam = torch.optim.Adam([theta], lr=self.generator_lr)
            for _ in range(self.iterations):
                y = torch.from_numpy(random.choice(K, BATCH_SIZE, p=totals / totals.sum())).to(n.device)
                z = torch.from_numpy(random.normal(size=(BATCH_SIZE, NOISE))).to(n)
                t = network.of_each(teachers, v := generate(theta, z, y, K).tanh())
                loss = classification_loss(t, y, alpha) - disagreement(network(student, v), t, alpha[:, y])
                (theta.grad,) = torch.autograd.grad(loss + diversity_loss(z, v), theta)
                adam.step()
                target = ensemble(network.of_each(teachers, v := generate(theta.detach(), z, y, K).tanh()), alpha[:, y])
                for _ in range(STUDENT_STEPS):
                    (g,) = torch.autograd.grad(cross_entropy(network(student, v), target), x)
                    x.detach().sub_(trained_mask(self, x) * g, alpha=self.distill_lr)
        return x.detach().cpu(), theta.detach().cpu()
