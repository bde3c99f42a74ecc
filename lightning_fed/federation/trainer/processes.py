"""The processes of a federation: how ranks start, and the collective calls of Lightning and of user code."""

from __future__ import annotations

import copy
import os
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from pathlib import PosixPath
from pickle import UnpicklingError
from typing import Any, Literal, SupportsIndex, TypeVar

import torch
from torch import Tensor
from typing_extensions import override

from lightning_fed._lightning import (
    _IS_INTERACTIVE,
    Accelerator,
    AsyncCheckpointIO,
    CheckpointIO,
    DDPStrategy,
    LightningEnvironment,
    LightningModule,
    TorchElasticEnvironment,
    Trainer,
    _ForwardRedirection,
    _set_num_threads_if_needed,
    rank_zero_warn,
    reset_seed,
)
from lightning_fed._version import __version__
from lightning_fed.checks import check_choice, check_counts, check_num_clients, check_seconds, given
from lightning_fed.features.fault_tolerance.launcher import ElasticScriptLauncher
from lightning_fed.features.fault_tolerance.network.peers import START_TIMEOUT, Peers
from lightning_fed.features.sites.store.store import required_store_address
from lightning_fed.federation.checkpoints.durable_files import DurableCheckpointIO
from lightning_fed.federation.checks.settings import check_backend
from lightning_fed.federation.exchange.mixing import full_precision_matmul
from lightning_fed.federation.exchange.ranks import Ranks, decode, encode
from lightning_fed.federation.exchange.single_rank_group import has_single_rank_group
from lightning_fed.federation.exchange.waiting import blocked
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.launch.ddp_arguments import check_components
from lightning_fed.federation.launch.environment import SITES_VARIABLE, devices_of_site
from lightning_fed.federation.launch.parent_script import part_from_parent
from lightning_fed.federation.launch.ray_workers import join_ray
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.federation.trainer.connection import Connection
from lightning_fed.federation.trainer.launchers import InProcessLauncher, SingleRankLauncher, adapted
from lightning_fed.hub.membership import current_membership

Value = TypeVar("Value")
SCALARS = (str, bool, int, float, type(None))


class FederationProcesses(DDPStrategy):
    """The part of a federated strategy that stands in for ``DDPStrategy``; see ``FederatedStrategy`` for the arguments.

    That is the base for its launchers and its place in Lightning (``torch.compile``, ``sync_dist``); the module is
    never wrapped, and gradients never leave a client.

    One object can serve successive Trainers, as libraries that store their Trainer arguments require. It hides a
    Trainer's accelerator and CheckpointIO from the next, which would take them for conflicting arguments. Once it has
    been used, it is pickled as a new one with the same settings; its state is in checkpoints.
    """

    _arguments: dict[str, Any]  # of the constructor
    _connected_accelerator: Accelerator | None = None
    _connected_io: CheckpointIO | None = None
    _first_flags: dict[str, Any] | None = None

    def __init__(
        self,
        federation: Federation,
        num_clients: int | None,
        ranks_per_client: int,
        process_group_backend: str | None,
        timeout: float | timedelta,
        start_method: Literal["popen", "spawn", "fork", "forkserver"],
        on_peer_loss: Literal["raise", "drop"],
        ping_timeout: float,
        *,
        min_sites: int | None = None,
        start_timeout: float | None = None,
        **components: Any,
    ) -> None:
        check_choice("on_peer_loss", on_peer_loss, "raise", "drop")
        check_choice("start_method", start_method, "popen", "spawn", "fork", "forkserver")
        check_counts(ranks_per_client=ranks_per_client, **given(num_clients=num_clients, min_sites=min_sites))
        check_num_clients(num_clients or 1)
        check_components(components)
        timeout = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        check_seconds(timeout=timeout, ping_timeout=ping_timeout, **given(start_timeout=start_timeout))
        check_backend(process_group_backend)
        if on_peer_loss == "drop" and ranks_per_client > 1 and federation.policy.data != "own":
            raise ValueError(
                f"ranks_per_client={ranks_per_client} averages gradients across ranks at every step, which is not "
                "supported with on_peer_loss='drop' on shared data. Use ranks_per_client=1, on_peer_loss='raise', or "
                "data='own'."
            )
        self.federation = federation  # first: Lightning's constructor reads properties
        super().__init__(
            process_group_backend=process_group_backend,
            timeout=timedelta(seconds=timeout),
            start_method=start_method,
            **components,
        )
        self._forward_redirection = _ForwardRedirection()
        self._version = __version__  # tells the pickles of other releases apart
        self._num_clients = num_clients
        self.ranks_per_client = ranks_per_client
        self.on_peer_loss = on_peer_loss
        self.ping_timeout = ping_timeout
        self.min_sites = min_sites
        self.start_timeout = start_timeout or (START_TIMEOUT if on_peer_loss == "drop" else timeout)
        self._site_ranks: tuple[int, ...] = ()

    # ------------------------------------------------------------------------------------------- successive Trainers

    @property
    @override
    def accelerator(self) -> Accelerator | None:
        return self._accelerator or self._connected_accelerator

    @accelerator.setter
    def accelerator(self, accelerator: Accelerator) -> None:
        self._accelerator = accelerator

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        if not self.federation.is_set_up:
            return super().__reduce_ex__(protocol)  # as for ranks that are spawned
        return partial(type(self), **self._arguments), ()

    def __deepcopy__(self, memo: dict[int, Any]) -> FederationProcesses:
        made = memo[id(self)] = type(self).__new__(type(self))
        vars(made).update(copy.deepcopy(vars(self), memo))
        return made

    @override
    def connect(self, model: LightningModule) -> None:
        super().connect(model)
        if model._trainer is not None:
            self._note_use(model.trainer)

    def _note_use(self, trainer: Trainer) -> None:
        self._connected_accelerator, self._accelerator = self.accelerator, None
        self._connected_io, self._checkpoint_io = self.checkpoint_io, None
        connector = trainer._accelerator_connector
        flags = {"devices": connector._devices_flag, "precision": connector._precision_flag}
        self._first_flags = self._first_flags or flags
        if flags != self._first_flags:  # Lightning would silently keep the first ones
            raise ValueError(
                f"This {type(self).__name__} was used by a Trainer with {self._first_flags}, and cannot change to "
                f"{flags}. Create a new strategy for this Trainer."
            )

    @property
    @override
    def checkpoint_io(self) -> CheckpointIO:
        """Files that are whole or absent, unless the Trainer has another plugin."""
        if self._checkpoint_io is None:
            if self._connected_io is not None:
                return self._connected_io
            self._checkpoint_io = DurableCheckpointIO()
        return super().checkpoint_io

    @checkpoint_io.setter
    def checkpoint_io(self, io: CheckpointIO | None) -> None:
        if type(io) is AsyncCheckpointIO:  # a class derived from it has methods of its own
            rank_zero_warn(
                "AsyncCheckpointIO does not write in the background with a federated strategy. The files of all ranks "
                "must be written in order, so training waits for them."
            )
            io = io.checkpoint_io
        self._checkpoint_io = io

    # --------------------------------------------------------------------------------------------------------- ranks

    @property
    def _connected_module(self) -> LightningModule:
        assert self.lightning_module is not None
        return self.lightning_module

    @property
    def num_clients(self) -> int:
        """Clients of the federation, N."""
        return self._num_clients or len(self._site_ranks) or self.world_size // self.ranks_per_client

    @property
    def layout(self) -> Layout:
        """Which host has which clients.

        Raises:
            ValueError: if the clients cannot be spread over the ranks of this run.
        """
        if self._site_ranks:
            return Layout(self.num_clients, self.world_size, site_ranks=self._site_ranks)
        return Layout(self.num_clients, self.world_size, self.ranks_per_client)

    @property
    def agreed_settings(self) -> dict[str, Any]:
        """The settings, as plain values, that all ranks must share."""
        return {"num_clients": self.num_clients, "on_peer_loss": self.on_peer_loss}

    @property
    @override
    def is_distributed(self) -> bool:
        # Lightning reads it for `sync_dist`; DDPStrategy's own property warns on every use.
        return True

    @property
    def is_elastic(self) -> bool:
        """Whether fault tolerance is in effect, which takes several ranks."""
        return self.on_peer_loss == "drop" and self.world_size > 1

    @property
    @override
    def is_global_zero(self) -> bool:
        """Whether this rank logs, validates and writes checkpoints for all."""
        return self.federation.ranks.is_global_zero if self.is_elastic else self.global_rank == 0

    @property
    def peers(self) -> Peers | None:
        """The other ranks of an elastic federation, during a fit; else None."""
        return self.federation.peers

    @override
    def _configure_launcher(self) -> None:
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
        if self.on_peer_loss == "drop" and self._start_method == "popen":
            assert self.cluster_environment is not None
            self._launcher = ElasticScriptLauncher(self.cluster_environment, self.num_processes, self.num_nodes)
        else:
            super()._configure_launcher()

    @override
    def setup_environment(self) -> None:
        uses_hub = current_membership() is not None
        if uses_hub and self.federation.policy.data != "own":
            raise ValueError(
                "This program was launched with --roster, where each site trains on its own data. Pass data='own' to "
                f"{type(self).__name__}, or run it without --roster to simulate the sites."
            )
        if self.federation.policy.data == "own" and self.world_size > 1 and not self._site_ranks:
            if self.is_elastic and not uses_hub:
                required_store_address()
            self.set_world_ranks()
            self._site_ranks = Connection(self).site_start().site_ranks(self._num_clients, self.ranks_per_client)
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
        Connection(self).open(super().setup_distributed)

    # ---------------------------------------------------------------------------------------------- collective calls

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
        if has_single_rank_group():  # no dimension is added, as LightningModule.all_gather documents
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
    def broadcast(self, obj: Value, src: int = 0) -> Value:
        """Only ranks with shared data unpickle an object, and only one that is not a scalar or a string.

        Raises:
            ValueError: at sites, for anything but tensors, paths and plain Python values.
        """
        ranks, has_own_data = self.federation.ranks.lockstep, self.federation.policy.data == "own"
        if has_single_rank_group():
            return obj
        if ranks.world_size == 1 or not torch.distributed.is_initialized():
            return obj if has_own_data else super().broadcast(obj, src)
        is_source = ranks.global_rank == src
        is_sent = is_source and (has_own_data or type(obj) in SCALARS)
        content = ranks.broadcast_bytes(encode([obj] if is_sent else []), src)
        try:
            with torch.serialization.safe_globals([PosixPath]):
                received = decode(content)
        except UnpicklingError:
            raise ValueError(
                "With data='own', broadcast sends only tensors, paths and plain Python values, because unpickling "
                "other objects could run another site's code. Convert the object to a dict or a list."
            ) from None
        if not (received or has_own_data):
            return super().broadcast(obj, src)
        result: Value = obj if is_source else received[0]
        return result

    def gather_plain(self, value: Any) -> list[Any]:
        """See :meth:`~lightning_fed.federation.exchange.ranks.Ranks.gather_plain`."""
        return self.federation.ranks.gather_plain(value)
