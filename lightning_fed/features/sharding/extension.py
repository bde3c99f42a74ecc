"""The extension for ``shard_client=True``."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from lightning_fed._lightning import LightningModule, _augment_message
from lightning_fed.features.sharding.module import check_optimizers, check_shardable, sharded
from lightning_fed.features.sharding.shards import Sharding, client_mesh
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.steps.local_step import LocalStep


class ShardedClients(Extension):
    """Shards each client over its ranks with FSDP2."""

    def __init__(self, federation: Federation) -> None:
        self.federation = federation

    def connect(self, module: LightningModule) -> None:
        strategy: Any = module.trainer.strategy
        mesh = client_mesh(self.federation.layout, self.federation.ranks.device, strategy._timeout)
        module._device_mesh = mesh["data_parallel", "tensor_parallel"]
        self.federation.sharding = self.federation.sharding or Sharding(mesh["data_parallel"])

    def check_module(self, module: LightningModule) -> None:
        check_shardable(module, self.federation)

    def wrap_module(self, module: LightningModule, stack: ExitStack) -> None:
        stack.enter_context(sharded(module, self.federation))

    def start_training(self, local: LocalStep, stack: ExitStack) -> None:
        check_optimizers(local.module.trainer.optimizers)

    def start_round(self) -> None:
        assert self.federation.shard_checks is not None
        self.federation.shard_checks.start_round()

    def end_local_training(self) -> None:
        assert self.federation.shard_checks is not None
        self.federation.shard_checks.check(ends_round=True)

    def on_exception(self, exception: BaseException) -> None:
        _augment_message(
            exception,
            pattern=".*mixed torch.Tensor and DTensor",
            new_message="A sharded parameter was used without calling its block, and met an ordinary tensor. Use its "
            "`.full_tensor()`, or choose the blocks in configure_model (docs/guides/sharded-clients.md).",
        )
