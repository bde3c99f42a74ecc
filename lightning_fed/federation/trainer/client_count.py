"""Gives a strategy without ``num_clients`` the number of clients of its partitioned data, or of its checkpoint."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any

from lightning_fed._lightning import Callback, CombinedLoader, Trainer, TrainerFn, _request_dataloader, isolate_rng
from lightning_fed.data.client_loaders import ClientLoaders
from lightning_fed.federation.data.training_data import WholeData
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.plan.sources.loaders import is_partitioned, members_of
from lightning_fed.federation.steps.hooks_in_use import is_in_use
from lightning_fed.federation.trainer.checkpointing import Checkpointing
from lightning_fed.federation.trainer.processes import FederationProcesses
from lightning_fed.module_state.shared_values import is_users


class ClientCount:
    """Sets the number of clients for one Trainer call. Unpartitioned data leaves it as it is.

    The ranks connect before any ``setup`` hook, so data that a hook returns is not known yet. They then connect with
    the default number, and again after the hooks if the data has another one.
    """

    def __init__(self, strategy: FederationProcesses, fit: Fit, checkpointing: Checkpointing) -> None:
        self._strategy, self._fit, self._checkpointing = strategy, fit, checkpointing
        self._module = strategy._connected_module
        self._trainer = self._module.trainer
        self._source = getattr(self._trainer, f"{TrainerFn(self._trainer.state.fn).value}_loop")._data_source
        self._is_fit = self._trainer.state.fn == TrainerFn.FITTING
        self._has_failed = False

    def connect(self, setup_environment: Callable[[], None]) -> None:
        """Run the strategy's ``setup_environment`` with the number of clients, as far as it is known."""
        strategy, policy, data = self._strategy, self._fit.federation.policy, self._source.instance
        datamodule = self._trainer.datamodule  # type: ignore[attr-defined]
        if self._fit.has_clients_of(self._module):
            return setup_environment()
        if getattr(datamodule, "counts_clients", False):
            strategy._num_clients = datamodule.num_clients
            return setup_environment()
        if not self._is_fit and policy.evaluate == "consensus":
            return setup_environment()
        count = None if self._source.is_module() else count_clients(data)
        if datamodule is not None:
            from lightning_fed.data.client_data_module import ClientDataModule

            if isinstance(data, ClientDataModule) and not is_in_use("train_dataloader", data, ClientDataModule):
                count = data.num_clients
        self._use(count)
        is_known = self._is_fit and (count is not None or not self._source.is_module())
        if is_known or strategy.is_elastic or policy.shard_client:  # these cannot connect twice
            return setup_environment()
        self._fit.patches.wrap(strategy, "setup", self._setup)
        try:
            setup_environment()
        except ValueError:  # an option such as cohort_size may fit the data's number; otherwise it is raised again
            self._has_failed = True
            FederationProcesses.setup_distributed(strategy)

    def _use(self, count: int | None) -> bool:
        """Set the number of clients; returns whether it has changed."""
        if count is None or count == self._strategy.num_clients:
            return False
        self._strategy._num_clients = count
        return True

    def _setup(self, setup: Callable[[Trainer], None], trainer: Trainer) -> None:
        if (resume := self._checkpointing.resume) is not None:
            count = resume.header["settings"].get("num_clients")
        else:
            count = count_clients(self._training_data()) if self._is_fit else None
        if self._use(count) or self._has_failed:
            with isolate_rng(include_cuda=False):
                self._strategy.setup_distributed()
        setup(trainer)

    def _training_data(self) -> Any:
        """Call ``train_dataloader`` early. Lightning gets the result, unless ``on_fit_start`` may still change it."""
        callbacks: list[Callback] = self._trainer.callbacks  # type: ignore[attr-defined]
        may_change = is_in_use("on_fit_start", self._module) or any(map(has_own_fit_start, callbacks))
        with suppress(Exception), isolate_rng(include_cuda=False) if may_change else nullcontext():
            data = _request_dataloader(self._source)  # if it fails, Lightning calls it again and reports the error
            unused = [] if may_change else [data]
            self._fit.patches.wrap(self._source, "dataloader", lambda request: unused.pop() if unused else request())
            return data
        return None


def has_own_fit_start(callback: Callback) -> bool:
    """Whether its ``on_fit_start`` is the user's code."""
    return is_users(str(getattr(callback.on_fit_start, "__module__", "")))


def count_clients(data: Any) -> int | None:
    """The number of clients for which a loader, or a member of a combined loader, is partitioned."""
    data = data.data if isinstance(data, WholeData) else data
    for member in members_of(data if isinstance(data, CombinedLoader) else CombinedLoader(data)):
        if isinstance(member, ClientLoaders) and (member.num_clients or member.sizes):
            return member.num_clients or len(member.sizes or ())
        if is_partitioned(member):
            return len(member.dataset.client_indices)
    return None
