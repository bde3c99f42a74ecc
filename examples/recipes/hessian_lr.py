"""A learning rate from the largest Hessian eigenvalue, as measured by ``HessianSpectrum``.

On a quadratic, gradient descent with momentum m diverges above the rate ``2 (1 + m) / eigenvalue``. Each epoch uses a
fraction of that limit. The eigenvalue is that of the global model on a sample of all clients' data, so this is meant
for simulations. A single client's loss can be sharper.

python examples/recipes/hessian_lr.py
"""

from typing import Any

from lightning.pytorch import LightningModule, Trainer, seed_everything
from torch.optim import SGD

from lightning_fed import FedAvgStrategy
from lightning_fed.callbacks import HessianSpectrum
from lightning_fed.data import DigitsDataModule
from lightning_fed.modules import ImageClassifier


class HessianLearningRate(HessianSpectrum):
    """For SGD without a scheduler. ``max_lr`` applies where the loss is flat, as it often is at initialization."""

    def __init__(self, fraction: float = 0.5, max_lr: float = 0.3, every_n_epochs: int = 1, **spectrum: Any) -> None:
        super().__init__(every_n_epochs=every_n_epochs, **spectrum)
        self.fraction, self.max_lr = fraction, max_lr

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if not isinstance(trainer.optimizers[0], SGD):
            raise ValueError("HessianLearningRate uses the stability limit of SGD. Train with torch.optim.SGD.")
        _, largest = self.curves["largest"][-1]
        for group in trainer.optimizers[0].param_groups:
            curvature = max(largest + group["weight_decay"], 1e-12)
            limit = 2 * (1 + group["momentum"]) / curvature
            if group["nesterov"]:
                limit /= 1 + 2 * group["momentum"]
            group["lr"] = min(self.fraction * limit, self.max_lr)


if __name__ == "__main__":
    seed_everything(0)
    strategy, rate = FedAvgStrategy(num_clients=4), HessianLearningRate(top=1, steps=10, probes=2, batch_size=256)
    trainer = Trainer(strategy=strategy, callbacks=[rate], max_epochs=10, accelerator="cpu", devices=1)
    trainer.fit(ImageClassifier("mlp"), DigitsDataModule(num_clients=4))
    print(f"val/acc {trainer.callback_metrics['val/acc']:.3f}, lr {trainer.optimizers[0].param_groups[0]['lr']:.3f}")
