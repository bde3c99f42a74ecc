"""FedIns: each instance adapts a frozen backbone with sets from a shared pool (Feng et al., ICCV 2023)."""

from collections.abc import Callable
from typing import Any, override

import torch
from torch import Tensor, nn

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.checks import check_numbers
from lightning_fed.federation.plan.phases import Phase
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.strategies.layer_search import HEAD
from lightning_fed.strategies.personalized.head import Head, Patterns
from lightning_fed.strategies.personalized.instance_setup import PoolSettings
from lightning_fed.strategies.personalized.keeping_pool import KeepingPool
from lightning_fed.strategies.personalized.step_changes import with_term


class FedInsStrategy(KeepingPool):
    """An instance uses the mean of the scales, shifts and heads whose keys are nearest to its unadapted features.

    The module is frozen and keeps the pool after the fit. Load its checkpoints with :func:`~lightning_fed.load_fedins`.

    Args:
        pool_size: the number of sets.
        top_k: how many of them an instance averages.
        key_weight: of the loss term ``1 - sum of the cosines with the chosen keys``, which trains the keys.
        head: the linear classifier; by default the output layer.
        layers: name patterns of what is adapted; by default all other linear, convolutional and normalization layers.
        **personalized: see :class:`~lightning_fed.strategies.personalized.personalized.PersonalizedStrategy`.
    """

    supports_fault_tolerance = True

    def __init__(
        self,
        *,
        pool_size: int = 25,
        top_k: int = 3,
        key_weight: float = 0.1,
        head: Patterns = None,
        layers: str | list[str] = "*",
        **personalized: Any,
    ) -> None:
        check_numbers("[0, inf)", key_weight=key_weight)
        super().__init__(**personalized)
        if (self.finetune_epochs, self.personalize_every) != (1, "validation"):
            raise ValueError("In FedIns no client fine-tunes. Remove finetune_epochs and personalize_every.")
        self.pool_settings, self.key_weight = PoolSettings(pool_size, top_k, Head(head), layers), key_weight

    def prepare(self, module: nn.Module) -> None:
        if self._resume is not None and HEAD in (stored := self._resume.header["settings"]):
            self._settings[HEAD] = stored[HEAD]  # the pool is already restored, so no search records it
        self._pool = self.pool_settings.add_to(module, derive_seed(Stream.MODEL, self.seed))
        super().prepare(module)

    def adaptation(self) -> list[Phase]:
        return []

    def run_training_step(self, step: Callable[[], Any], batch: Any, context: dict[str, Tensor]) -> Any:
        with self._pool.hooks.recording(adapted := set[str]()) as cosines:
            output = step()
        if cosines:
            self._adapted = adapted.union(self._adapted or ())
        if output is not None and not cosines:
            rank_zero_warn(
                "FedIns cannot train its keys, because the network ran without gradients. Activation checkpointing "
                "that recomputes it needs use_reentrant=False."
            )
        return with_term(output, self.key_weight * (1 - torch.cat(cosines).mean())) if cosines else output

    @override
    def on_train_start(self) -> None:
        if not any(p is self._pool.keys for one in self.optimizers for g in one.param_groups for p in g["params"]):
            raise ValueError("The optimizer does not train FedIns's pool. Give it the head's or module's parameters().")
        super().on_train_start()
