"""The extension for ``shard_client=True``."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, suppress
from datetime import timedelta
from functools import partial
from typing import cast

from lightning_fed._lightning import LightningModule, _augment_message
from lightning_fed._lightning.patches import Patches
from lightning_fed.features.sharding.module import check_optimizers, check_shardable, sharded
from lightning_fed.features.sharding.partial_values import watch_partial_values
from lightning_fed.features.sharding.rows import ShardedRows
from lightning_fed.features.sharding.shards import Sharding, client_mesh, sharding_of
from lightning_fed.federation.exchange.collective import CollectiveExchange
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.module.initial_model import broadcast_differences
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.federation.trainer.client_setup import ClientSetup
from lightning_fed.module_state.tensor_subclasses import is_sharded, local_part


class ShardedClients(Extension):
    """Shards each client over its ranks with FSDP2."""

    fixes_rows = "shard_client"
    _before_failed_teardown: Callable[[], object] = int  # does nothing while the module is not sharded

    def __init__(self, federation: Federation, timeout: timedelta | None) -> None:
        self.federation, self._timeout = federation, timeout

    def connect(self, module: LightningModule) -> None:
        mesh = client_mesh(self.federation.layout, self.federation.ranks.device, self._timeout)
        module._device_mesh = mesh["data_parallel", "tensor_parallel"]
        if not isinstance(self.federation.sharding, Sharding):
            self.federation.sharding = Sharding(mesh["data_parallel"])

    def check_module(self, module: LightningModule) -> None:
        check_shardable(module, self.federation)

    def wrap_module(self, module: LightningModule, stack: ExitStack) -> None:
        stack.enter_context(sharded(module, self.federation))
        watch_partial_values(patches := stack.enter_context(Patches()))
        self._before_failed_teardown = partial(patches.wrap, module, "cpu", unless_it_fails)
        stack.callback(delattr, self, "_before_failed_teardown")

    def reset(self, module: LightningModule) -> None:
        bank = self.federation.bank
        self.federation.exchange.whole_width = sum(each.size for each in bank.whole_layers[: len(bank.shared_layers)])

    def start_training(self, local: LocalStep, stack: ExitStack) -> None:
        check_optimizers(local.module.trainer.optimizers)

    def start_round(self) -> None:
        sharding_of(self.federation).checks.start_round()

    def end_local_training(self) -> None:
        sharding_of(self.federation).checks.check(ends_round=True)

    def teardown(self) -> None:
        """Moving the module fails if a hook has given one sharded gradient to two parameters."""
        for parameter in self.federation.bank.parameters if self.federation.has_bank else ():
            parameter.grad = None

    def on_exception(self, exception: BaseException) -> None:
        self._before_failed_teardown()
        _augment_message(
            exception,
            pattern=".*mixed torch.Tensor and DTensor",
            new_message="A sharded parameter was used without calling its block, and met an ordinary tensor. Use its "
            "`.full_tensor()`, or choose the blocks in configure_model (docs/guides/sharded-clients.md).",
        )


def unless_it_fails(move: Callable[[], object]) -> None:
    """A sharded recurrent layer cannot be moved after a failed step, and that error would hide the step's."""
    with suppress(RuntimeError):
        move()


class ShardedSetup(ClientSetup):
    _moves_module = False  # it may not fit on a device

    def _start_alike(self, module: LightningModule, fitting: bool, resumes: bool) -> None:
        """The module may be on the host, or sharded already."""
        ranks, exchange = self.federation.ranks, cast(CollectiveExchange, self.federation.exchange)
        everything = dict([*module.named_parameters(), *module.named_buffers()])
        broadcast_differences({name: t for name, t in everything.items() if not is_sharded(t)}, ranks)
        same_shard = Ranks(exchange.host, exchange.layout.num_hosts, ranks.device, group=exchange.group)
        broadcast_differences({name: local_part(t) for name, t in everything.items() if is_sharded(t)}, same_shard)

    def _is_unchanged(self, module: LightningModule) -> bool:
        cast(ShardedRows, self.federation.bank.rows).follow_module(dict(module.named_parameters()))
        return super()._is_unchanged(module)
