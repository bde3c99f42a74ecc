"""Averages of LoRA factors: FedIT (Zhang et al. 2023) and FFA-LoRA (Sun et al., ICLR 2024)."""

from torch import nn

from lightning_fed.strategies.adapters.freezing import trainable_names, training_only
from lightning_fed.strategies.adapters.lora import LoraStrategy
from lightning_fed.strategies.server.fedavg import FedAvgStrategy


class FedITStrategy(LoraStrategy, FedAvgStrategy):
    """FedAvg on a model with LoRA layers: A and B are averaged separately, which is not the mean of the products.

    Its arguments are those of :class:`~lightning_fed.strategies.server.fedavg.FedAvgStrategy`.
    """

    needs_plain_lora, is_plain_average = False, True
    supports_sample_privacy = True
    supports_secure_aggregation = True


class FFALoRAStrategy(LoraStrategy, FedAvgStrategy):
    """A stays frozen at its initial value until the run ends, so the mean of the B_i gives the mean of the products.

    Its arguments are those of :class:`~lightning_fed.strategies.server.fedavg.FedAvgStrategy`.
    """

    is_plain_average = True
    supports_sample_privacy = True
    supports_secure_aggregation = True

    def prepare(self, module: nn.Module) -> None:
        super().prepare(module)
        names = {*trainable_names(module)} - {lora.a for lora in self.loras}
        self._until_teardown.enter_context(training_only(module, names))
