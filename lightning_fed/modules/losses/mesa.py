"""Flat minima by agreeing with one's own past (Du, Zhou, Feng, Tan, Zhou, NeurIPS 2022, "Sharpness-Aware Training for
Free")."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call

from lightning_fed.checks import check_kinds, check_numbers, given
from lightning_fed.module_state.precision import state_dtype
from lightning_fed.modules.losses.logits import softened_divergence
from lightning_fed.second_pass import restored_modes


class MESA(nn.Module):
    """``loss + lamb T^2 KL(softmax(past / T) || softmax(logits / T))``, past: the logits of averaged weights.

    The average is exponential: ``a <- decay a + (1 - decay) w`` at each call in training mode, from ``a = w`` at the
    first. So it moves as often as batches are evaluated, also within ``accumulate_grad_batches``; SAM's second pass
    leaves it alone. It costs a copy of the weights, and one more forward pass, in evaluation mode without gradients.

    The average is saved in checkpoints. In federated training each client keeps its own across rounds and never sends
    it.

    ``self.loss = MESA(self.net)`` in a LightningModule, then ``self.loss(logits, target, inputs)`` in
    ``training_step``.

    Args:
        network: network that maps ``inputs`` to logits. It is not registered as a submodule of the loss.
        lamb: weight of the penalty. The authors' code uses 0.8.
        decay: decay of the moving average of the weights.
        temperature: softmax temperature T. The authors' code uses 5.
        loss: base loss, called with logits and target. None uses cross-entropy.

    Shapes:
        logits ``[B, C]`` float, target ``[B]`` integer, inputs: what the network takes; loss: a scalar.

    Raises:
        ValueError: if an argument is out of range.
    """

    average: Tensor | None
    network: nn.Module

    def __init__(
        self,
        network: nn.Module,
        lamb: float = 0.8,
        decay: float = 0.995,
        temperature: float = 5.0,
        loss: nn.Module | None = None,
    ) -> None:
        super().__init__()
        check_kinds(nn.Module, network=network, **given(loss=loss))
        check_numbers("[0, inf)", lamb=lamb)
        check_numbers("[0, 1)", decay=decay)
        check_numbers("(0, inf)", temperature=temperature)
        self.lamb, self.decay, self.temperature = lamb, decay, temperature
        self.loss = loss if loss is not None else nn.CrossEntropyLoss()
        # Past nn.Module.__setattr__, which would make the network a part of the loss too.
        self.__dict__["network"] = network
        # A persistent buffer would be sent and averaged by federated strategies: see get_extra_state.
        self.register_buffer("average", None, persistent=False)

    def forward(self, logits: Tensor, target: Tensor, inputs: Any) -> Tensor:
        loss: Tensor = self.loss(logits, target)
        if not self.training:
            return loss
        divergence = softened_divergence(self._past_logits(inputs), logits, self.temperature)
        return loss + self.lamb * divergence.mean()

    @torch.no_grad()
    def _past_logits(self, inputs: Any) -> Tensor:
        present = dict(self.network.named_parameters())
        weights = torch.cat([weight.flatten() for weight in present.values()])
        weights = weights.to(state_dtype(weights))
        self.average = weights if self.average is None else self.average.to(weights).lerp(weights, 1 - self.decay)
        parts = self.average.split([weight.numel() for weight in present.values()])
        averaged = {name: part.view_as(weight).to(weight) for (name, weight), part in zip(present.items(), parts)}
        with restored_modes(self.network):
            self.network.eval()
            logits: Tensor = functional_call(self.network, averaged, (inputs,))
        return logits

    def get_extra_state(self) -> Tensor | None:
        return self.average

    def set_extra_state(self, state: Tensor | None) -> None:
        self.average = None if state is None else state.to(next(self.network.parameters()).device)
