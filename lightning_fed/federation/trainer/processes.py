"""The processes of a federation: how ranks start, and the collective calls of Lightning and of user code."""

from __future__ import annotations

import os
from contextlib import ExitStack
from typing import Any, override

import torch
from torch import Tensor

from lightning_fed._lightning import (
    _IS_INTERACTIVE,
    LightningEnvironment,
    TorchElasticEnvironment,
    _set_num_threads_if_needed,
    rank_zero_warn,
    reset_seed,
)
from lightning_fed.federation.exchange.mixing import full_precision_matmul
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.exchange.single_rank_group import has_single_rank_group
from lightning_fed.federation.exchange.waiting import blocked
from lightning_fed.federation.launch.environment import SITES_VARIABLE, devices_of_site
from lightning_fed.federation.launch.parent_script import part_from_parent
from lightning_fed.federation.launch.ray_workers import join_ray
from lightning_fed.federation.trainer.connection import Connection
from lightning_fed.federation.trainer.launchers import InProcessLauncher, SingleRankLauncher, adapted
from lightning_fed.federation.trainer.rank_settings import RankSettings


class FederationProcesses(RankSettings):
    """Passes Lightning's calls between ranks to the ``Connection``."""

    @property
    def _connection(self) -> Connection:
        return self.federation.class_for(Connection)(self)

    def _select_features(self) -> None:
        """Update ``federation.overrides``, which depend on the Trainer."""

    @override
    def _configure_launcher(self) -> None:
        self._select_features()
        self._choose_launcher()
        self._launcher = adapted(
            SingleRankLauncher() if self.world_size == 1 else self._launcher or InProcessLauncher()
        )

    def _choose_launcher(self) -> None:
        is_site = self.federation.policy.data == "own" or SITES_VARIABLE in os.environ
        if is_site and isinstance(self.cluster_environment, TorchElasticEnvironment) and self.parallel_devices:
            # The ranks are running, and Lightning's launcher would insist on as many at every site.
            local_size = int(os.environ.get("LOCAL_WORLD_SIZE", self.num_processes))
            self.parallel_devices: list[torch.device] | None = devices_of_site(self.parallel_devices, local_size)
            _set_num_threads_if_needed(num_processes=local_size)
            return
        if join_ray(self, self.on_peer_loss) or self.num_processes * self.num_nodes == 1:
            return  # nothing to start, and no LOCAL_RANK to leave for the programs that this one starts later
        if _IS_INTERACTIVE and self._start_method == "popen":
            self._start_method = "fork"  # a notebook is no script that ranks could run
        if self.num_nodes == 1 and isinstance(self.cluster_environment, LightningEnvironment):
            part_from_parent()
        self._connection.configure_launcher(super()._configure_launcher)

    @override
    def setup_environment(self) -> None:
        self._connection.find_layout()
        with ExitStack() as stack:
            try:
                torch.get_float32_matmul_precision()
            except RuntimeError:  # after fp32_precision = "tf32"; Lightning makes the same call to set up a GPU
                stack.enter_context(full_precision_matmul(self.root_device))
            super().setup_environment()

    @override
    def setup_distributed(self) -> None:
        reset_seed()
        self.set_world_ranks()
        self._connection.open(super().setup_distributed)

    @override
    def barrier(self, *args: Any, **kwargs: Any) -> None:
        with blocked():
            super().barrier(*args, **kwargs)

    @override
    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """With ``data="own"``, tensors are reduced and gathered within a site."""
        if has_single_rank_group():
            return tensor
        if (site := self._site_for(group)) is None:
            return super().reduce(tensor, group, reduce_op)
        return tensor if site.world_size == 1 else super().reduce(tensor, site.group, reduce_op)

    @override
    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        if has_single_rank_group():  # as LightningModule.all_gather documents
            rank_zero_warn(
                "On one device, self.all_gather adds no dimension for the ranks, although a process group exists. If "
                "code expects one under torch.distributed.is_initialized() or a DDPStrategy, test "
                "trainer.world_size > 1 instead."
            )
            return tensor
        if (site := self._site_for(group)) is None:
            return super().all_gather(tensor, group, sync_grads)
        return tensor.unsqueeze(0) if site.world_size == 1 else super().all_gather(tensor, site.group, sync_grads)

    def _site_for(self, group: Any) -> Ranks | None:
        """The site that takes the place of the default process group; None with shared data, or for another group."""
        ranks = self.federation.ranks
        return ranks.site if ranks.are_sites and group in (None, torch.distributed.group.WORLD) else None

    @override
    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        """Fault-tolerant ranks and sites decide alone; those of a process group together."""
        ranks = self.federation.ranks
        if not (ranks.is_elastic or ranks.are_sites):
            return super().reduce_boolean_decision(decision, all)
        decisions = ranks.lockstep.gather_plain(bool(decision))
        return False not in decisions if all else True in decisions

    @override
    def broadcast[Value](self, obj: Value, src: int = 0) -> Value:
        return obj if has_single_rank_group() else self._connection.broadcast(obj, src, super().broadcast)

    def gather_plain(self, value: Any) -> list[Any]:
        """See :meth:`~lightning_fed.federation.exchange.ranks.Ranks.gather_plain`."""
        return self.federation.ranks.gather_plain(value)
