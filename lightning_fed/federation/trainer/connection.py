"""Connects the ranks of a Trainer call, and gives the federation its ``Ranks`` and its ``Exchange``."""

from __future__ import annotations

import atexit
import signal
from collections.abc import Callable
from datetime import timedelta
from importlib import import_module
from pathlib import PosixPath
from typing import Any, cast

import torch
import torch.distributed as dist

from lightning_fed._interrupts import interruptible
from lightning_fed._lightning import EarlyStopping, ModelCheckpoint, Trainer, is_overridden
from lightning_fed.federation.checks.settings import check_transport
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.exchange.loopback import LoopbackExchange
from lightning_fed.federation.exchange.process_groups import destroy_groups, federation_groups
from lightning_fed.federation.exchange.ranks import Ranks, decode, encode
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.launch.agreement import (
    SAME_PROGRAM,
    Facts,
    agree_on_seed,
    require_agreement,
)
from lightning_fed.federation.launch.ray_workers import worker_context
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.federation.trainer.rank_settings import RankSettings

SCALARS = (str, bool, int, float, type(None))
SAVING = "ModelCheckpoint (with save_top_k and save_last)"
TRAINER_SETTINGS = (
    "max_epochs min_epochs max_steps min_steps accumulate_grad_batches limit_train_batches check_val_every_n_epoch "
    "val_check_interval num_sanity_val_steps reload_dataloaders_every_n_epochs precision"
)


class Connection:
    """Of ranks that trust each other, in one process group."""

    def __init__(self, strategy: RankSettings) -> None:
        self.strategy, self.rank, self.world_size = strategy, strategy.global_rank, strategy.world_size
        self.federation: Federation = strategy.federation
        self.timeout = cast(timedelta, strategy._timeout)

    @property
    def device(self) -> torch.device:
        return self.strategy.root_device

    def configure_launcher(self, as_under_ddp: Callable[[], None]) -> None:
        as_under_ddp()

    def find_layout(self) -> None:
        """Find out which ranks form a host, if the options do not say it."""

    def open(self, init_process_group: Callable[[], None]) -> None:
        """Connect; the argument is ``DDPStrategy``'s way to do so. A single rank has its group from the launcher."""
        federation, layout = self.federation, self.strategy.layout
        known = federation.exchange if federation.is_set_up else None
        if self.world_size == 1:
            federation.ranks = Ranks(device=self.device)
            if known is None or known.layout != layout:
                federation.exchange = LoopbackExchange(layout)
            return
        check_transport()
        if (self.strategy.min_sites or 0) > layout.num_hosts:
            raise ValueError(
                f"min_sites={self.strategy.min_sites} exceeds the {layout.num_hosts} of this run. Lower it."
            )
        self._meet(layout, known, init_process_group)

    def _agree(self) -> None:
        """Compare the settings, before any collective call that depends on them."""
        require_agreement(
            self.federation, "settings", self._facts(self.strategy._connected_module.trainer), SAME_PROGRAM
        )
        agree_on_seed(self.federation)

    def _facts(self, trainer: Trainer) -> Facts:
        """The package version and all settings that decide when and what ranks communicate."""
        facts: Facts = {
            "lightning_fed version": import_module("lightning_fed").__version__,
            "Trainer method": trainer.state.fn,
            "strategy": type(self.strategy).__name__,
            "data": self.federation.policy.data,
            "ranks per site": self.strategy.layout.site_ranks or self.strategy.ranks_per_client,
            **self.strategy.agreed_settings,
        }
        if trainer.state.fn != "fit":
            return facts
        callbacks: list[Any] = trainer.callbacks  # type: ignore[attr-defined]
        return facts | {
            **{name: getattr(trainer, name, None) for name in TRAINER_SETTINGS.split()},
            "validation": bool(trainer.enable_validation),
            "validation_step": is_overridden("validation_step", trainer.lightning_module),
            SAVING: [(c.state_key, c.save_top_k, c.save_last) for c in callbacks if isinstance(c, ModelCheckpoint)],
            "EarlyStopping": [c.state_key for c in callbacks if isinstance(c, EarlyStopping)],
        }

    def _use(self, ranks: Ranks, first: int = 0) -> None:
        """Compare the ranks, and find the machine of each; this one shares none with a rank before ``first``."""
        self.federation.ranks = ranks
        self._agree()
        if worker_context() is None:  # Ray merges the folders of all workers into one checkpoint
            ranks.machine_of = ranks.gather_plain(max(self.rank - self.strategy.local_rank, first))

    def _meet(self, layout: Layout, known: Exchange | None, init_process_group: Callable[[], None]) -> None:
        from lightning_fed.federation.exchange.collective import CollectiveExchange  # a single rank needs none

        starts_group = not dist.is_initialized()
        with interruptible(lambda: self.strategy.launcher and self.strategy.launcher.kill(signal.SIGTERM)):
            init_process_group()
        if starts_group and ":nccl" in dist.get_backend():  # Lightning does this only for the plain name "nccl"
            atexit.register(destroy_groups)
        ranks = Ranks(self.rank, self.world_size, self.device)
        self._use(ranks)
        hosts, ranks.replicas = federation_groups(layout, self.device, self.timeout)
        if isinstance(known, CollectiveExchange) and known.layout == layout:
            known.group = hosts  # a new one, if the user destroyed the old
            return
        self.federation.exchange = CollectiveExchange(
            layout, layout.host_of_rank(self.rank), hosts, device=self.device, timeout=self.timeout
        )

    def broadcast[Value](self, value: Value, source: int, pickled: Callable[[Value, int], Value]) -> Value:
        """Only an object that is not a scalar or a string is unpickled."""
        received = self._send([value] if type(value) in SCALARS else [], source)
        return received[0] if received else pickled(value, source)

    def _send[Value](self, values: list[Value], source: int) -> list[Value]:
        """The source's plain values; none if this rank is alone."""
        ranks = self.federation.ranks.lockstep
        if ranks.world_size == 1 or not dist.is_initialized():
            return []
        is_source = ranks.global_rank == source
        with torch.serialization.safe_globals([PosixPath]):
            received = decode(ranks.broadcast_bytes(encode(values if is_source else []), source))
        return values if is_source else received
