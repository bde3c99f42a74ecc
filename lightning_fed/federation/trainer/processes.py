"""The processes of a federation: how ranks start, and the groups in which they meet."""

from __future__ import annotations

import atexit
import os
from contextlib import ExitStack
from datetime import timedelta
from typing import Any, Literal

import torch
import torch.distributed as dist
from typing_extensions import override

from lightning_fed._lightning import (
    _IS_INTERACTIVE,
    AsyncCheckpointIO,
    CheckpointIO,
    LightningEnvironment,
    TorchElasticEnvironment,
    TrainerFn,
    _ForwardRedirection,
    _set_num_threads_if_needed,
    rank_zero_warn,
    reset_seed,
)
from lightning_fed.checks import check_choice, check_counts, check_num_clients, check_seconds, given
from lightning_fed.federation.checkpoints.durable_files import DurableCheckpointIO
from lightning_fed.federation.checks.settings import check_backend, check_transport
from lightning_fed.federation.clients.logs import Logs
from lightning_fed.federation.elastic.addresses import gloo_listening_at
from lightning_fed.federation.elastic.exchange import ElasticExchange
from lightning_fed.federation.elastic.peers import START_TIMEOUT, ElasticRanks, Peers
from lightning_fed.federation.elastic.store import required_store_address
from lightning_fed.federation.exchange.collective import CollectiveExchange
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.exchange.loopback import LoopbackExchange
from lightning_fed.federation.exchange.mixing import full_precision_matmul
from lightning_fed.federation.exchange.process_groups import destroy_groups, federation_groups, site_groups
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.exchange.single_rank_group import has_single_rank_group
from lightning_fed.federation.exchange.site_exchange import SiteExchange
from lightning_fed.federation.extensions.fault_tolerance.launcher import ElasticScriptLauncher
from lightning_fed.federation.extensions.sites.groups import SITES_VARIABLE, SiteStart, devices_of_site
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.launch.agreement import SAME_PROGRAM, agree_on_seed, program_facts, require_agreement
from lightning_fed.federation.launch.ddp_arguments import check_components
from lightning_fed.federation.launch.parent_script import part_from_parent
from lightning_fed.federation.launch.ray_workers import join_ray, worker_context
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.federation.trainer.collectives import FederationCollectives, Value
from lightning_fed.federation.trainer.single_rank import SingleRankLauncher


class FederationProcesses(FederationCollectives):
    """Ranks that host clients.

    ``DDPStrategy`` is the base for its launchers and its place in Lightning (``torch.compile``, ``sync_dist``); the
    module is never wrapped, and gradients never leave a client.

    Args:
        federation: gets its ranks and its exchange here.
        num_clients: clients of the federation, N; by default one a host (a rank, or ``ranks_per_client`` ranks).
        ranks_per_client: ranks that train one client together.
        process_group_backend: of ``torch.distributed``; by default NCCL on GPUs and gloo on CPUs.
        timeout: how long a rank waits for another one, in seconds or as a ``timedelta``.
        start_method: how Lightning starts ranks when no launcher such as torchrun or SLURM has.
        on_peer_loss: ``"raise"``: all ranks must live. ``"drop"``: those that live go on (an *elastic* federation).
        ping_timeout: seconds in which a living rank of an elastic federation answers.
        min_sites: how many ranks or sites of an elastic federation must be running.
        start_timeout: seconds to wait for the others to start.
        **components: the accelerator, devices and plugins that ``DDPStrategy`` accepts.
    """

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
        self._num_clients = num_clients
        self.ranks_per_client = ranks_per_client
        self.on_peer_loss = on_peer_loss
        self.ping_timeout = ping_timeout
        self.min_sites = min_sites
        self.start_timeout = start_timeout or (START_TIMEOUT if on_peer_loss == "drop" else timeout)
        self._site_ranks: tuple[int, ...] = ()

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
        """Whether ranks may die without the others; one rank alone has nobody to lose."""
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
        if self.world_size == 1:
            self._launcher = SingleRankLauncher()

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
        if self.federation.policy.data == "own" and self.world_size > 1 and not self._site_ranks:
            if self.is_elastic:
                required_store_address()
            self.set_world_ranks()
            self._site_ranks = self._site_start().site_ranks(self._num_clients, self.ranks_per_client)
        with ExitStack() as stack:
            try:
                torch.get_float32_matmul_precision()
            except RuntimeError:  # after fp32_precision = "tf32"; Lightning makes the same call to set up a GPU
                stack.enter_context(full_precision_matmul(self.root_device))
            super().setup_environment()

    @override
    def setup_distributed(self) -> None:
        """Start the process group, or meet the peers; a single rank has its group from the launcher."""
        reset_seed()
        self.set_world_ranks()
        federation, layout = self.federation, self.layout
        known = federation.exchange if federation.is_set_up else None
        if self.world_size == 1:
            federation.ranks = Ranks(device=self.root_device)
            if known is None or known.layout != layout:
                federation.exchange = LoopbackExchange(layout)
            return
        check_transport()
        if (self.min_sites or 0) > layout.num_hosts:
            raise ValueError(f"min_sites={self.min_sites} exceeds the {layout.num_hosts} of this run. Lower it.")
        if self.is_elastic:
            self._meet_peers(layout)
        elif layout.site_ranks:
            self._meet_sites(layout, known)
        else:
            self._meet_ranks(layout, known)

    def _site_start(self) -> SiteStart:
        assert self.cluster_environment is not None and self._timeout is not None
        return SiteStart(self.cluster_environment, self.num_processes, self.start_timeout, self._timeout)

    def _agree(self) -> None:
        """Compare the settings, before any collective call that depends on them."""
        assert self.lightning_module is not None
        trainer = self.lightning_module.trainer
        require_agreement(self.federation, "settings", program_facts(self, trainer), SAME_PROGRAM)
        agree_on_seed(self.federation)

    def _new_ranks(self, layout: Layout) -> Ranks:
        """The ranks of the default process group, compared, and with the machine of each."""
        ranks = self.federation.ranks = Ranks(self.global_rank, self.world_size, self.root_device)
        ranks.site_of = [*map(layout.host_of_rank, range(self.world_size))] if layout.site_ranks else ()
        self._agree()
        if worker_context() is None:  # Ray merges the folders of all workers into one checkpoint
            first_of_site = ranks.site_of.index(ranks.site_of[self.global_rank]) if ranks.are_sites else 0
            ranks.machine_of = ranks.gather_plain(max(self.global_rank - self.local_rank, first_of_site))
        return ranks

    def _meet_ranks(self, layout: Layout, known: Exchange | None) -> None:
        starts_group = not dist.is_initialized()
        super().setup_distributed()
        if starts_group and ":nccl" in dist.get_backend():  # Lightning does this only for the plain name "nccl"
            atexit.register(destroy_groups)
        ranks = self._new_ranks(layout)
        hosts, ranks.replicas = federation_groups(layout, self.root_device, self._timeout)
        if isinstance(known, CollectiveExchange) and known.layout == layout:
            known.group = hosts  # a new one, if the user destroyed the old
            return
        self.federation.exchange = CollectiveExchange(
            layout, layout.host_of_rank(self.global_rank), hosts, device=self.root_device, timeout=self._timeout
        )

    def _meet_sites(self, layout: Layout, known: Exchange | None) -> None:
        """Sites communicate over gloo, which works across any network and between CPUs and GPUs."""
        site_of = [*map(layout.host_of_rank, range(self.world_size))]
        address = self._site_start().join_all(site_of)
        ranks = self._new_ranks(layout)
        with gloo_listening_at(address):
            first_ranks, own = site_groups(layout, self._get_process_group_backend(), self._timeout)
        ranks.divide_into_sites(site_of, own)
        if isinstance(known, SiteExchange) and known.layout == layout:
            known.group, known.site = first_ranks, ranks.site
            return
        host = site_of[self.global_rank]
        self.federation.exchange = SiteExchange(layout, host, first_ranks, ranks.site)

    def _meet_peers(self, layout: Layout) -> None:
        """Only a fit needs peers: an elastic federation evaluates on each rank or site alone."""
        assert self.lightning_module is not None and self._timeout is not None
        federation, host = self.federation, layout.host_of_rank(self.global_rank)
        if not isinstance(federation.ranks, ElasticRanks):
            federation.ranks = ElasticRanks(self.global_rank, self.world_size, self.root_device)
            federation.exchange = LoopbackExchange(layout, host)  # to evaluate alone
        if layout.site_ranks:
            group = self._site_start().join_site(layout.ranks_of(host), self._get_process_group_backend())
            federation.ranks.divide_into_sites([*map(layout.host_of_rank, range(self.world_size))], group)
        if self.lightning_module.trainer.state.fn != TrainerFn.FITTING:
            return
        federation.has_met_peers = False
        if federation.ranks.site.is_global_zero:
            federation.ranks.peers = peers = Peers(
                host,
                layout.num_hosts,
                self.ping_timeout,
                self._timeout.total_seconds(),
                start_timeout=self.start_timeout,
                minimum=self.min_sites,
                global_rank=self.global_rank if layout.site_ranks else None,
            )
            exchange = ElasticExchange(layout, peers)
            exchange.count_on(federation.exchange)
            federation.exchange = exchange
        self._agree()

    @override
    def all_gather(self, tensor: torch.Tensor, group: Any = None, sync_grads: bool = False) -> torch.Tensor:
        """With a single rank no dimension is added, as ``LightningModule.all_gather`` documents."""
        return tensor if has_single_rank_group() else super().all_gather(tensor, group, sync_grads)

    @override
    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        return tensor if has_single_rank_group() else super().reduce(tensor, group, reduce_op)

    @override
    def broadcast(self, obj: Value, src: int = 0) -> Value:
        return obj if has_single_rank_group() else super().broadcast(obj, src)

    def gather_plain(self, value: Any) -> list[Any]:
        """See :meth:`~lightning_fed.federation.exchange.ranks.Ranks.gather_plain`."""
        return self.federation.ranks.gather_plain(value)

    def gather_logs(self, logs: Logs) -> list[Logs]:
        """See :meth:`~lightning_fed.federation.exchange.ranks.Ranks.gather_logs`."""
        return self.federation.ranks.gather_logs(logs)
