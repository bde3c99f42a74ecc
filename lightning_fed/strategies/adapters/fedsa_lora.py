"""FedSA-LoRA: clients share A and keep B (Guo et al., ICLR 2025)."""

import glob
from collections.abc import Sequence

from torch import nn

from lightning_fed.strategies.adapters.freezing import trainable_names
from lightning_fed.strategies.adapters.lora import LoraStrategy
from lightning_fed.strategies.adapters.lora_layers import lora_layers
from lightning_fed.strategies.personalized.personalized import PersonalizedStrategy


class FedSALoRAStrategy(LoraStrategy, PersonalizedStrategy):
    """The server averages the factors A. B and all other trainable parameters, such as the head, are personal.

    Its arguments are those of :class:`~lightning_fed.strategies.personalized.personalized.PersonalizedStrategy`.
    """

    supports_fault_tolerance = supports_sample_privacy = True
    supports_secure_aggregation = True

    def prepare(self, module: nn.Module) -> None:
        trainable, shared = trainable_names(module), {lora.a for lora in lora_layers(module)}
        self._personal = [glob.escape(name) for name in trainable if name not in shared]
        super().prepare(module)
        if self._is_fitting and not shared.intersection(trainable):
            raise ValueError("FedSALoRAStrategy shares only the factors A, but all are frozen. Unfreeze lora_A.")

    def personal_parameters(self) -> Sequence[str]:
        return self._personal
