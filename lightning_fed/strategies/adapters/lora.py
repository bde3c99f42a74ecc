"""The base of strategies for models with peft's LoRA layers.

Shapes: C = clients on this rank that have rows, S = contributors of a round, P = parameters in a row.
"""

from __future__ import annotations

from typing import Any, ClassVar, override

import numpy as np
import torch
from torch import Tensor, nn

from lightning_fed._lightning import LightningModule, Trainer, TrainerFn
from lightning_fed.federation.checks.settings import check_undecided
from lightning_fed.federation.launch.agreement import require_agreement
from lightning_fed.strategies.adapters.lora_layers import Lora, lora_layers
from lightning_fed.strategies.server.server import ServerStrategy


class LoraStrategy(ServerStrategy):
    """Finds and checks the LoRA layers of the user's module.

    Args:
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.

    Attributes:
        loras: the module's active adapters.
        needs_plain_lora: whether the rule holds only for layers ``W + s B A``.
    """

    needs_plain_lora: ClassVar[bool] = True
    loras: list[Lora]

    def __init__(self, **server: Any) -> None:
        check_undecided(server, client_ranks="factors of unequal rank have no average, so use FlexLoRAStrategy")
        super().__init__(**server)

    @override
    def setup(self, trainer: Trainer) -> None:
        self._is_fitting = trainer.state.fn == TrainerFn.FITTING
        super().setup(trainer)

    def prepare(self, module: nn.Module) -> None:
        self.loras = lora_layers(module)
        if self._is_fitting:
            self._check_layers(module)
        super().prepare(module)

    def _check_layers(self, module: nn.Module) -> None:
        if not any("lora_" in name and each.requires_grad for name, each in module.named_parameters()):
            raise ValueError(
                f"{type(self).__name__} needs trainable LoRA layers, but {type(module).__name__} has none. Wrap the "
                "network with peft's get_peft_model, or load an adapter with is_trainable=True."
            )
        if not self.needs_plain_lora:
            return
        if unfit := [f"{lora.name!r} uses {lora.variant}" for lora in self.loras if lora.variant]:
            raise ValueError(
                f"{type(self).__name__} assumes layers W + s B A, but {unfit[0]}. Use plain LoRA on linear or "
                "convolutional layers, or FedITStrategy."
            )
        if not self.loras:
            raise ValueError(f"{type(self).__name__} found no active LoRA layer of peft. Use get_peft_model.")

    @override
    def _agree_on_model(self, module: LightningModule, fitting: bool) -> None:
        facts = {f"the LoRA rank and scaling of {x.name}": [x.layer.r[x.adapter], x.scaling] for x in self.loras}
        fix = "Use the same LoraConfig everywhere; for unequal ranks add FlexLoRAStrategy(client_ranks=...)."
        require_agreement(self.federation, "adapters", facts, fix)
        super()._agree_on_model(module, fitting)

    def check_factors_shared(self) -> None:
        """Raise a ValueError unless clients train and send both factors of every layer, and not its base weight."""
        shared, trained = {layer.name for layer in self.bank.shared_layers}, {*map(id, self.bank.parameters)}
        for lora in self.loras:
            if not {lora.a, lora.b} <= shared or id(lora.base) in trained:
                raise ValueError(
                    f"{type(self).__name__} needs both LoRA factors of {lora.name!r} trained and shared, and its base "
                    "weight frozen. Change requires_grad, own_parameters or the unfreezing callback accordingly."
                )

    def gathered(self, rows: Tensor) -> Tensor:
        """The contributors' rows on every rank, ``[S, P]`` on the host; the caller counts the bytes."""
        everyone, slots = rows.new_zeros(len(self.contributors), rows.shape[1]), self.federation.contributing_slots
        everyone[np.searchsorted(self.contributors, self.exchange.present[slots]).tolist()] = rows[slots]
        return self.exchange.sum(everyone).to("cpu", torch.float64)
