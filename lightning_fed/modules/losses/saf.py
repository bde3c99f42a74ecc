"""Flat minima by agreeing with what each sample got some epochs ago (Du, Zhou, Feng, Tan, Zhou, NeurIPS 2022,
"Sharpness-Aware Training for Free")."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from lightning_fed.checks import check_counts, check_kinds, check_numbers, given
from lightning_fed.modules.losses.logits import checked_logits, softened_divergence


class SAF(nn.Module):
    """``loss + lamb T^2 KL(softmax(past / T) || softmax(logits / T))``, past: the sample's logits some epochs ago.

    :class:`MESA` without a second forward pass; instead it needs each sample's dataset index, and stores
    ``num_samples * epochs_back * num_classes`` values. To supply the indices, ``StackDataset(data, range(len(data)))``
    of torch gives batches ``((inputs, labels), numbers)``.

    Epochs are counted per sample, each time it is trained on. Under DDP each rank stores only the samples it has seen,
    so with W ranks the stored logits are W times as old. They are saved in checkpoints. In federated training each
    client keeps its own and never sends them.

    Args:
        num_samples: size of the training set. All indices must be below it.
        num_classes: number of classes C.
        lamb: weight of the penalty. The authors recommend 0.3.
        temperature: softmax temperature T. The authors' code uses 5.
        epochs_back: age of the past logits in epochs. The authors' code uses 3.
        start_epoch: number of times a sample is seen before its penalty applies, at least ``epochs_back``. The authors'
            code uses 5.
        loss: base loss, called with logits and target. None uses cross-entropy.

    Shapes:
        logits ``[B, C]`` float, target and numbers ``[B]`` integer; loss: a scalar.

    Raises:
        ValueError: if an argument is out of range, or logits, target and numbers are incompatible.
    """

    past: Tensor
    turns: Tensor

    def __init__(
        self,
        num_samples: int,
        num_classes: int,
        lamb: float = 0.3,
        temperature: float = 5.0,
        epochs_back: int = 3,
        start_epoch: int = 5,
        loss: nn.Module | None = None,
    ) -> None:
        super().__init__()
        check_counts(num_samples=num_samples, epochs_back=epochs_back)
        check_counts(2, num_classes=num_classes)
        check_counts(epochs_back, start_epoch=start_epoch)
        check_numbers("[0, inf)", lamb=lamb)
        check_numbers("(0, inf)", temperature=temperature)
        check_kinds(nn.Module, **given(loss=loss))
        self.lamb, self.temperature, self.epochs_back, self.start_epoch = lamb, temperature, epochs_back, start_epoch
        self.loss = loss if loss is not None else nn.CrossEntropyLoss()
        # Persistent buffers would be sent and averaged by federated strategies: see get_extra_state.
        self.register_buffer("past", torch.zeros(num_samples, epochs_back, num_classes), persistent=False)
        self.register_buffer("turns", torch.zeros(num_samples, dtype=torch.long), persistent=False)

    def forward(self, logits: Tensor, target: Tensor, numbers: Tensor) -> Tensor:
        loss: Tensor = self.loss(logits, target)
        if not self.training:
            return loss
        logits = checked_logits(logits, target)
        if numbers.shape != target.shape or numbers.is_floating_point():
            raise ValueError(
                f"numbers {list(numbers.shape)} of {numbers.dtype} must hold the dataset index of each of the "
                f"{len(target)} samples. Use StackDataset(data, range(len(data))) to add the indices."
            )
        turns = self.turns[numbers]
        oldest = turns % self.epochs_back
        divergence = softened_divergence(self.past[numbers, oldest], logits, self.temperature)
        self.past[numbers, oldest] = logits.detach().to(self.past.dtype)
        self.turns[numbers] = turns + 1
        return loss + self.lamb * (divergence * (turns >= self.start_epoch)).mean()

    def get_extra_state(self) -> dict[str, Tensor]:
        return {"past": self.past, "turns": self.turns}

    def set_extra_state(self, state: dict[str, Tensor]) -> None:
        self.past.copy_(state["past"])
        self.turns.copy_(state["turns"])
