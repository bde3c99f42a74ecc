"""A small network that learns arithmetic modulo p, and groks it."""

from __future__ import annotations

from typing import Any, Literal

import torch
from torch import Tensor, nn

from lightning_fed._lightning import LightningModule, OptimizerLRScheduler
from lightning_fed.checks import check_choice, check_counts, check_flags, check_numbers
from lightning_fed.modules.equation_transformer import EquationTransformer
from lightning_fed.modules.losses import StableMaxCrossEntropy

Batch = tuple[Tensor, Tensor]


class ModularClassifier(LightningModule):
    """Predicts the result of an operation modulo p from its two operands.

    The default network has an embedding that both operands share and one hidden layer: 25,536 parameters for p = 47.
    That embedding is initialized by Xavier's rule. With torch's larger N(0, 1) the results differ
    (``docs/callbacks/grokfast.md``).

    Logged: ``train/loss``, ``train/acc`` once per epoch; ``val/loss``, ``val/acc``.

    Args:
        p: the modulus of the data.
        embedding_size: embedding dimension of each operand.
        hidden_size: units of the hidden layer.
        lr: learning rate of Adam, whose second beta is 0.98 (Power et al. 2022).
        weight_decay: an L2 penalty in the gradient, or decoupled (AdamW) if ``decoupled``.
        decoupled: whether to use decoupled weight decay (AdamW).
        loss: ``"cross_entropy"`` or ``"stable_max"`` (:class:`~lightning_fed.modules.StableMaxCrossEntropy`).
        network: ``"transformer"`` is the two-layer transformer of the Grokfast paper, where the sizes are 128 and 512.
            Its logits include two tokens that are never a result.
        warmup_steps: steps over which the learning rate rises linearly from zero.

    Shapes:
        pairs ``[B, 2]`` integer, results ``[B]`` integer, logits ``[B, p]``.

    Raises:
        ValueError: if ``loss`` is none of these.
    """

    warmup_steps = 0  # for modules that were pickled without it

    def __init__(
        self,
        p: int = 97,
        embedding_size: int = 64,
        hidden_size: int = 128,
        lr: float = 1e-3,
        weight_decay: float = 0.0,
        decoupled: bool = False,
        loss: Literal["cross_entropy", "stable_max"] = "cross_entropy",
        *,
        network: Literal["mlp", "transformer"] = "mlp",
        warmup_steps: int = 0,
    ) -> None:
        super().__init__()
        self.save_hyperparameters()
        check_counts(2, p=p)
        check_counts(embedding_size=embedding_size, hidden_size=hidden_size)
        check_numbers("[0, inf)", lr=lr, weight_decay=weight_decay)
        check_flags(decoupled=decoupled)
        check_choice("loss", loss, "cross_entropy", "stable_max")
        check_choice("network", network, "mlp", "transformer")
        check_counts(0, warmup_steps=warmup_steps)
        self.lr, self.weight_decay, self.decoupled, self.warmup_steps = lr, weight_decay, decoupled, warmup_steps
        self.layers = (pair_mlp if network == "mlp" else EquationTransformer)(p, embedding_size, hidden_size)
        self.loss: nn.Module = nn.CrossEntropyLoss() if loss == "cross_entropy" else StableMaxCrossEntropy()

    def forward(self, pairs: Tensor) -> Tensor:
        return self.layers(pairs)

    def training_step(self, batch: Batch, batch_idx: int) -> Tensor:
        return self._evaluate("train", batch)

    def validation_step(self, batch: Batch, batch_idx: int) -> None:
        self._evaluate("val", batch)

    def _evaluate(self, split: str, batch: Batch) -> Tensor:
        pairs, results = batch
        logits = self(pairs)
        loss: Tensor = self.loss(logits, results)
        accuracy = (logits.argmax(dim=1) == results).float().mean()
        where: dict[str, Any] = {
            "on_step": False,
            "on_epoch": True,
            "batch_size": len(results),
            "sync_dist": split == "val",
        }
        self.log(f"{split}/loss", loss.detach().float(), **where)
        self.log(f"{split}/acc", accuracy, prog_bar=True, **where)
        return loss

    def configure_optimizers(self) -> OptimizerLRScheduler:
        kind = torch.optim.AdamW if self.decoupled else torch.optim.Adam
        optimizer = kind(self.parameters(), lr=self.lr, betas=(0.9, 0.98), weight_decay=self.weight_decay)
        if not self.warmup_steps:
            return optimizer
        warmup = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(step / self.warmup_steps, 1))
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": warmup, "interval": "step"}}


def pair_mlp(p: int, embedding_size: int, hidden_size: int) -> nn.Module:
    embedding = nn.Embedding(p, embedding_size)
    layers = nn.Sequential(
        embedding,
        nn.Flatten(),
        nn.Linear(2 * embedding_size, hidden_size),
        nn.ReLU(),
        nn.Linear(hidden_size, p, bias=False),
    )
    nn.init.xavier_normal_(embedding.weight)
    return layers
