"""Adapts the strategy's launcher, which encloses a whole Trainer call, also what precedes and follows all hooks."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch.distributed as dist

from lightning_fed._lightning import PACKAGE, Trainer, _Launcher
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.features.hub_transport.backend.group import hub_group
from lightning_fed.features.hub_transport.early_stops import remember_early_stop
from lightning_fed.features.hub_transport.start import unlimited_barrier
from lightning_fed.federation.exchange.process_groups import destroy_groups
from lightning_fed.federation.exchange.ranks import Ranks, metrics_within
from lightning_fed.federation.exchange.single_rank_group import has_single_rank_group, init_single_rank_group
from lightning_fed.federation.trainer.checkpoint_folders import adapt_connector
from lightning_fed.hub.membership import current_membership

DATA_CONNECTOR = sys.modules[f"{PACKAGE}.trainer.connectors.data_connector"]
RESULTS = "lightning_fed"  # among those that forked or spawned ranks return


class InProcessLauncher(_Launcher):
    """For a strategy that has no processes to start."""

    @property
    def is_interactive_compatible(self) -> bool:
        return True

    def launch(self, function: Callable[..., Any], *args: Any, trainer: Trainer | None = None, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    def kill(self, signum: int) -> None:
        """There is no other process to signal."""


class SingleRankLauncher(InProcessLauncher):
    """Gives a single rank a default process group during each Trainer call, as ``DDPStrategy`` does."""

    def launch(self, function: Callable[..., Any], *args: Any, trainer: Trainer | None = None, **kwargs: Any) -> Any:
        if dist.is_initialized():  # the user's group, or that of an enclosing Trainer call
            return function(*args, **kwargs)
        with ExitStack() as stack:
            stack.enter_context(replaceable_group())
            # Synchronizing stacks or concatenates a metric's states, which code for one device does not expect.
            stack.enter_context(metrics_within(Ranks()))
            # Around `prepare_data`, Lightning would create a gloo group, which listens on the network.
            stack.enter_context(Patch(DATA_CONNECTOR, "_InfiniteBarrier", nullcontext))
            return function(*args, **kwargs)


@contextmanager
def replaceable_group() -> Iterator[None]:
    """Inside, there is a single-rank group. A hook may replace it with its own, which then stays."""
    init_process_group, is_replaced = dist.init_process_group, False

    def replace(*args: Any, **kwargs: Any) -> None:
        nonlocal is_replaced
        if has_single_rank_group():
            destroy_groups()
        is_replaced = True
        init_process_group(*args, **kwargs)

    try:
        init_single_rank_group()
        with Patch(dist, "init_process_group", replace):
            yield
    finally:
        if not is_replaced or has_single_rank_group():
            destroy_groups()


def adapted(launcher: Any) -> Any:
    """Make a launcher patch the Trainer in each process, and return the strategy's results from its processes.

    It keeps its class, which Lightning checks.
    """
    launcher.launch = partial(launch, launcher)
    if hasattr(launcher, "get_extra_results"):
        launcher.get_extra_results = partial(collect_results, launcher)
        launcher.update_main_process_results = partial(take_results, launcher)
    return launcher


def launch(launcher: _Launcher, function: Any, *args: Any, trainer: Trainer | None = None, **kwargs: Any) -> Any:
    function = function if trainer is None else partial(run, trainer, function)  # `spawn` pickles it
    return type(launcher).launch(launcher, function, *args, trainer=trainer, **kwargs)


def run(trainer: Trainer, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    with Patches() as patches:
        adapt_connector(trainer, patches)
        if current_membership() is not None:
            strategy: Any = trainer.strategy
            remember_early_stop(trainer, strategy.federation, patches)
            barrier = DATA_CONNECTOR._InfiniteBarrier
            patches.set(DATA_CONNECTOR, "_InfiniteBarrier", lambda: unlimited_barrier() if hub_group() else barrier())
        result = function(*args, **kwargs)
    if (group := hub_group()) is not None:  # a forked process ends without running exit handlers
        group.router.flush(group.router.timeout)
    return result


def collect_results(launcher: Any, trainer: Trainer) -> dict[str, Any]:
    strategy: Any = trainer.strategy
    return {**type(launcher).get_extra_results(launcher, trainer), RESULTS: strategy._worker_results()}


def take_results(launcher: Any, trainer: Trainer, extra: dict[str, Any]) -> None:
    strategy: Any = trainer.strategy
    type(launcher).update_main_process_results(launcher, trainer, extra)
    strategy._take_worker_results(trainer, extra[RESULTS])
