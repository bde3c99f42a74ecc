"""Per-FedAvg (Fallah et al., NeurIPS 2020): FedAvg on the loss after one step of adaptation, f(w - alpha grad f(w)).

One half of a minibatch adapts the model, and the other half measures the loss. With ``first_order=False``, the gradient
includes the exact Hessian of the first half, where the method draws a third minibatch. Before an evaluation, clients
adapt for an epoch instead of a single step. These are the plain gradient steps of size alpha that the model was trained
for. The module's optimizer, scheduler and clipping apply only to the global model and to any ``own_parameters``.

python examples/recipes/per_fedavg.py
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from lightning.pytorch import Trainer, seed_everything
from torch import Tensor

from lightning_fed import FineTunedFedAvgStrategy
from lightning_fed.data import DigitsDataModule
from lightning_fed.federation.algorithm import Local
from lightning_fed.modules import ImageClassifier
from lightning_fed.second_pass import untraced
from lightning_fed.strategies.personalized.step_changes import substituted


class PerFedAvg(FineTunedFedAvgStrategy):
    """For a ``training_step`` that maps a sequence of tensors to a loss, ignores its index, and has no BatchNorm."""

    def __init__(self, *, alpha: float = 0.05, first_order: bool = True, **personalized: Any) -> None:
        super().__init__(weighting="uniform", **personalized)
        self.alpha, self.first_order = alpha, first_order
        self.adapted: list[tuple[slice | list[int], Tensor]] = []

    def loss_at(self, weights: dict[str, Tensor], batch: Sequence[Tensor]) -> Tensor:
        with substituted(self.lightning_module, weights):
            return self.lightning_module.training_step(batch, 0)

    def run_training_step(self, step: Callable[[], Any], batch: Sequence[Tensor], context: dict[str, Tensor]) -> Any:
        if self.phases[self.joint_batch.phase].after_mix:
            return step()
        half = len(batch[0]) // 2
        support, query = [part[: max(half, 1)] for part in batch], [part[half:] for part in batch]
        parameters = dict(self.lightning_module.named_parameters())
        weights = {name: parameters[name] for name in self.parameters_in(self.x)}
        with untraced(self.lightning_module), torch.set_grad_enabled(not self.first_order):
            gradients = torch.func.grad(self.loss_at)(weights, support)
        return self.loss_at({name: weights[name] - self.alpha * gradients[name] for name in weights}, query)

    def correct(self, g: Tensor, y: Tensor, local: Local) -> None:
        if self.phases[self.joint_batch.phase].after_mix:
            is_finite = g.isfinite().all(dim=1, keepdim=True)  # under fp16, a step that overflows is skipped
            self.adapted.append((local.slots, torch.where(is_finite, y - self.alpha * g, y)))

    def after_joint_step(self, joint: Any) -> None:
        """Replace the steps that the module's optimizer has taken during the adaptation."""
        while self.adapted:
            self.bank.bind_nothing()  # store what the optimizer has written, so that it can be overwritten
            slots, weights = self.adapted.pop()
            models, _ = self.models_named("personal")
            models[slots, : weights.shape[1]] = weights.to(models)


if __name__ == "__main__":
    seed_everything(0)
    strategy = PerFedAvg(num_clients=10)
    trainer = Trainer(strategy=strategy, max_epochs=20, check_val_every_n_epoch=20, accelerator="cpu", devices=1)
    trainer.fit(ImageClassifier("mlp", lr=0.2), DigitsDataModule(num_clients=10, client_eval_split=0.2))
    print(f"val/acc {trainer.callback_metrics['val/acc']:.3f}")
