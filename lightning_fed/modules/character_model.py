"""A small recurrent network that predicts the next character."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from lightning_fed._lightning import LightningModule
from lightning_fed.checks import check_counts, check_numbers

Batch = tuple[Tensor, Tensor]
CHARACTERS = 256  # the bytes of UTF-8


class CharacterModel(LightningModule):
    """The language model of the first federated experiments (McMahan et al. 2017, section 3), smaller by default.

    An LSTM predicts the next character at each position. The paper uses ``num_layers=2, hidden_size=256``.

    Logged once per epoch: ``loss`` (mean cross-entropy of a character in nats) and ``acc`` (fraction of characters that
    are predicted) of ``train/``, ``val/`` and ``test/``.

    Args:
        embedding_size: dimension of the character embeddings.
        hidden_size: units of each layer.
        num_layers: layers of the LSTM.
        lr: learning rate of SGD. ``configs/characters.yaml`` clips gradients to a norm of 1, and then 10 is faster.

    Shapes:
        characters ``[B, T]`` integer, bytes of UTF-8; logits ``[B, T, 256]``.

    Raises:
        ValueError: if an argument is out of range.
    """

    def __init__(self, embedding_size: int = 8, hidden_size: int = 64, num_layers: int = 1, lr: float = 4.0) -> None:
        super().__init__()
        self.save_hyperparameters()
        check_counts(embedding_size=embedding_size, hidden_size=hidden_size, num_layers=num_layers)
        check_numbers("[0, inf)", lr=lr)
        self.lr = lr
        self.embedding = nn.Embedding(CHARACTERS, embedding_size)
        self.lstm = nn.LSTM(embedding_size, hidden_size, num_layers, batch_first=True)
        self.next_character = nn.Linear(hidden_size, CHARACTERS)

    def forward(self, characters: Tensor) -> Tensor:
        return self.next_character(self.lstm(self.embedding(characters))[0])

    def training_step(self, batch: Batch, batch_idx: int) -> Tensor:
        return self._evaluate("train", batch)

    def validation_step(self, batch: Batch, batch_idx: int) -> None:
        self._evaluate("val", batch)

    def test_step(self, batch: Batch, batch_idx: int) -> None:
        self._evaluate("test", batch)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=self.lr)

    def _evaluate(self, split: str, batch: Batch) -> Tensor:
        characters, following = batch
        logits = self(characters)
        loss = F.cross_entropy(logits.flatten(0, 1), following.flatten())
        accuracy = (logits.argmax(dim=-1) == following).float().mean()
        for name, value in (("loss", loss), ("acc", accuracy)):
            self.log(
                f"{split}/{name}", value, on_step=False, on_epoch=True, prog_bar=name == "acc",
                batch_size=len(characters), sync_dist=split != "train",
            )  # fmt: skip
        return loss
