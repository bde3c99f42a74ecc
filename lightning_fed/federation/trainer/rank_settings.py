"""A strategy's settings of ranks and devices, which it keeps for successive Trainers."""

from __future__ import annotations

import copy
from datetime import timedelta
from functools import partial
from typing import Any, Literal, SupportsIndex, override

from lightning_fed._lightning import (
    Accelerator,
    AsyncCheckpointIO,
    CheckpointIO,
    DDPStrategy,
    LightningModule,
    Trainer,
    _ForwardRedirection,
    rank_zero_warn,
)
from lightning_fed._version import __version__
from lightning_fed.checks import check_choice, check_counts, check_num_clients, check_seconds, given
from lightning_fed.federation.checkpoints.durable_files import DurableCheckpointIO
from lightning_fed.federation.checks.settings import check_backend
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.launch.ddp_arguments import check_components
from lightning_fed.federation.launch.environment import START_TIMEOUT
from lightning_fed.federation.plan.layout import Layout


class RankSettings(DDPStrategy):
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

    def __deepcopy__(self, memo: dict[int, Any]) -> RankSettings:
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
    def peers(self) -> Any:
        """The other ranks of an elastic federation, during a fit; else None."""
        return self.federation.peers
